"""Drawing, reading, reporting and shrinking the schedules of the cluster storm, and its coverage of the VM API."""

from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest
from litestar import Litestar

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.openapi import operations_of
from plasmacloud.lab.replay.formats import named_checks, read_schedule
from plasmacloud.lab.replay.shrink import shrink
from plasmacloud.lab.scenarios.storm.schedule import encode
from plasmacloud.lab.targets.cluster.storm.deployment import Equipment
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS, equipment_for
from plasmacloud.lab.targets.cluster.storm.generator import draw_steps
from plasmacloud.lab.targets.cluster.storm.journal import Execution, Finding, Observations
from plasmacloud.lab.targets.cluster.storm.operations import OPERATIONS
from plasmacloud.lab.targets.cluster.storm.report import judge_coverage, judge_properties, write_reports
from plasmacloud.lab.targets.cluster.storm.schedule import AUDIT, ClusterHeader, ClusterSchedule, Step
from plasmacloud.operations.api.app import make_app
from support.storm_exemptions import EXEMPT_ROUTES

ROOT = Path(__file__).parents[4]


def drawn(seed, rounds, only=()):
    return ClusterSchedule(ClusterHeader("cluster", seed=seed), tuple(draw_steps(seed, rounds, only)))


@pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
def test_every_changing_route_of_the_vm_api_is_an_operation_or_exempt():
    with patch.object(Litestar, "__init__", autospec=True, side_effect=Litestar.__init__) as created:
        make_app(MagicMock(), MagicMock(), make_access(listen="127.0.0.1:1"), MagicMock())
    routes = operations_of(created.call_args.args[0])
    changing = {f"{method} {path}" for method, path, _ in routes if method not in ("GET", "HEAD", "OPTIONS")}
    covered = {route for operation in OPERATIONS.values() for route in operation.routes}
    assert changing == covered | EXEMPT_ROUTES.keys(), "add an operation in lab/targets/cluster/storm/operations"
    assert not covered & EXEMPT_ROUTES.keys()
    assert all(EXEMPT_ROUTES.values())


def test_a_seed_determines_the_schedule_and_a_file_preserves_it(tmp_path):
    (file := tmp_path / "schedule.jsonl").write_text(encode(drawn(1, 5)))
    assert read_schedule(file) == drawn(1, 5)
    assert drawn(1, 5).faults != drawn(2, 5).faults


def test_a_round_enables_few_kinds_and_a_long_storm_all():
    schedule = drawn(3, 30)
    assert {step.do for step in (*schedule.faults, *draw_steps(3, 30, ceph=True))} == {*OPERATIONS, *FAULTS, AUDIT}
    assert all(len({step.do for step in steps} & FAULTS.keys()) <= 3 for steps in schedule.rounds)


def test_the_only_option_restricts_the_kinds_of_operations():
    assert {step.do for step in drawn(4, 3, ["clone", "kill-pool"]).faults} == {"clone", "kill-pool", AUDIT}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"round": 1, "do": "clon"}', "line 2: unknown operation or fault 'clon'"),
        ('{"round": 1, "do": "clone", "vm": "../x"}', "line 2: vm: "),
        ('{"round": 1, "do": "power-cut", "for_s": -1}', "line 2: for_s: "),
        ('{"round": 1, "do": "power-cut", "machine": "h4"}', "line 2: a cluster of 3 machines has no h4"),
        ("", "no steps"),
    ],
)
def test_an_invalid_schedule_is_refused_with_its_line(tmp_path, line, message):
    (file := tmp_path / "schedule.jsonl").write_text(f'{{"target": "cluster"}}\n{line}\n')
    with pytest.raises(ConfigError, match=message):
        read_schedule(file)


def test_a_failure_is_saved_as_the_beginning_of_its_round_and_shrinks_to_its_cause(tmp_path):
    schedule = drawn(5, 3, ["clone", "rollback", "kill-pool"])
    findings = [Finding("data/volume", "lost", 1, 20), Finding("data/volume", "lost", 2, 15)]
    write_reports(tmp_path, schedule, Observations(findings, [Execution("clone", True, ("kill-pool",))]))
    assert "clone 1 1 kill-pool (1)" in " ".join((tmp_path / "coverage.txt").read_text().split())
    saved = read_schedule(tmp_path / "failures/data-volume.jsonl")
    assert saved.faults == schedule.with_faults(schedule.rounds[1][:15]).faults

    cause = {"kill-pool", "rollback"}
    result = shrink(saved, lambda candidate: cause <= {step.do for step in candidate.faults}, 1, lambda _: None)
    assert str(result) == "2 steps in 1 round: failed in 1 of 1 run"
    assert named_checks(result.schedule) == {"data/volume"}


def test_a_saved_failure_keeps_the_second_site_that_only_a_later_step_needs(tmp_path):
    schedule = ClusterSchedule(ClusterHeader("cluster"), (Step(1, "restore"), Step(1, "rehearse")))
    write_reports(tmp_path, schedule, Observations([Finding("healing/unprotected", "retired", 1, 1)], []))
    saved = read_schedule(tmp_path / "failures/healing-unprotected.jsonl")
    assert saved.faults == (Step(1, "restore"),)
    assert equipment_for(saved.kinds_in(saved.faults)) == Equipment.SECOND_SITE


def test_a_property_passes_only_if_it_was_tested_and_never_violated():
    refused = [Execution("clone", False, ())]
    observations = Observations([Finding("data/volume", "lost", 1, 2)], refused, {"data": 9, "truth": 3})
    verdicts = {check.name: check.verdict.value for check in judge_properties(observations)}
    untested = dict.fromkeys(("healing", "restraint", "leftovers"), "INCONCLUSIVE")
    assert verdicts == {"data/volume": "FAIL", "truth": "PASS", **untested}
    assert judge_coverage(observations).verdict.value == "VOID"
