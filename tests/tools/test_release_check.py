"""The release check covers what CI leaves out. Only steps that passed on the same sources are skipped."""

import ast
import json
import runpy
import subprocess

import pytest
from tools.long_command import ROOT
from tools.other_load import VERDICT_ONLY
from tools.release_check import check, sources_digest
from tools.release_steps import (
    COVERED,
    PARTS,
    RUN_BY_TESTS,
    VARIANT_OF,
    all_steps,
    is_benchmark,
    preparation,
    runs_alone,
    select,
)
from tools.run_canary import MUST_FAIL, main

from plasmacloud.lab.registry.scenarios import SCENARIOS
from plasmacloud.lab.registry.suites import SUITES
from runner.tiers import RELEASE_PARTS


def test_every_marked_test_and_every_lab_scenario_has_a_step():
    steps = all_steps()
    assert {command[-1] for command in steps.values()} >= {*RELEASE_PARTS, *SUITES, *SCENARIOS}
    assert select(steps, list(PARTS)) == steps


def test_no_step_deletes_the_directory_of_another_when_it_starts():
    steps = all_steps()
    assert not [(outer, inner) for outer in steps for inner in steps if inner.startswith(f"{outer}/")]


def test_the_release_check_leaves_only_benchmarks_and_covered_scenarios_out_and_the_soak_repeats_those():
    steps = all_steps()
    left_out = {step for step in steps.keys() - select(steps, []).keys() if not is_benchmark(step)}
    assert left_out == set(COVERED) <= set(runpy.run_module("tools.soak")["STAGES"]["scenarios"].command(None))


@pytest.mark.parametrize("module", RUN_BY_TESTS)
def test_a_module_that_covers_scenarios_runs_the_lab_with_their_names(module):
    nodes = list(ast.walk(ast.parse((ROOT / module).read_text())))
    assert set(RUN_BY_TESTS[module]) <= {node.value for node in nodes if isinstance(node, ast.Constant)}
    assert {"run_lab", "run_faults", "run_together"} & {node.id for node in nodes if isinstance(node, ast.Name)}


@pytest.mark.parametrize(("variant", "original"), VARIANT_OF.items())
def test_a_variant_extends_a_scenario_that_runs_before_a_release(variant, original):
    catalogue = {**SCENARIOS, **SUITES}
    assert isinstance(catalogue[variant], type(catalogue[original]))
    assert original not in VARIANT_OF


def test_a_release_needs_the_lying_drive_the_clients_the_mutations_and_kvm():
    needed = {"lab/cluster-acceptance", "third-party/opentofu", "mutation/permission", "mutation/storage", "nested-kvm"}
    assert needed <= select(all_steps(), []).keys()


def test_a_release_needs_a_year_a_long_storm_and_an_upgrade_that_each_have_the_machine_to_themselves():
    steps = select(all_steps(), [])
    assert all(step in steps and runs_alone(step) for step in ("lab/cluster-year", "lab/cluster-upgrade"))
    assert runs_alone("lab/cluster-storm")
    assert "--minutes=10" in steps["lab/cluster-storm"]
    assert not [word for command in steps.values() for word in command if word.startswith("--seed")]


def test_no_step_runs_beside_a_test_suite_whose_workers_already_start_two_clusters():
    suites = [step for step, command in all_steps().items() if "pytest" in command]
    assert len(suites) == len(RELEASE_PARTS)
    assert all(runs_alone(step) for step in suites)


@pytest.mark.parametrize("names", [[], ["lab"], ["lab/vm-power-cut"], ["scenarios/tests"]])
def test_every_run_begins_with_the_compiled_modules_that_the_package_has(names):
    step, command = next(iter(select(all_steps(), names).items()))
    assert command[-1] == "tools/compile_modules.py"
    assert runs_alone(step)


def test_the_results_page_is_written_last_from_the_scenarios_that_ran_alone():
    *others, last = steps = select(all_steps(), [])
    assert last == "figures/results"
    alone = {step for step in others if step.startswith("lab/") and runs_alone(step)}
    assert {word for word in steps[last] if word.startswith("lab/")} == alone


def test_two_steps_share_the_machine_and_a_measured_one_waits_for_both(tmp_path):
    def meet(own, other):
        wait = f'for _ in $(seq 600); do [ -e "$0/{other}.began" ] && break; sleep 0.1; done'
        return f'echo $PLASMA_PORT_RANGE >"$0/{own}.began"; {wait}; [ -e "$0/{other}.began" ] && touch "$0/{own}.ended"'

    scripts = {
        "a": meet("a", "b"),
        "b": meet("b", "a"),
        "lab/pause": '[ -e "$0/a.ended" ] && [ -e "$0/b.ended" ] && sleep 0.3 && touch "$0/measured"',
        "c": '[ -e "$0/measured" ]',
    }
    steps = {name: ["sh", "-c", script, str(tmp_path)] for name, script in scripts.items()}
    assert check(steps, tmp_path, "same", resume=False)
    assert (tmp_path / "a.began").read_text() != (tmp_path / "b.began").read_text()
    assert "shared the machine" in (tmp_path / "a" / VERDICT_ONLY).read_text()


@pytest.mark.parametrize(
    ("step", "alone", "arguments"),
    [("lab/storm", False, "--untimed"), ("lab/storm", True, ""), ("lab/pause", False, ""), ("package", False, "")],
)
def test_a_scenario_is_held_to_its_time_limits_whenever_it_has_the_machine_to_itself(tmp_path, step, alone, arguments):
    assert check({step: ["echo"]}, tmp_path, "same", resume=False, alone=alone)
    assert (tmp_path / step / "log").read_text().strip() == arguments


@pytest.mark.parametrize("name", [name for name, suite in SUITES.items() if "canary" in suite.target])
def test_a_canary_passes_its_step_only_by_failing_the_check_for_its_defect(tmp_path, name):
    def status(lab, failed_check):
        result = {"target": SUITES[name].target, "checks": [{"name": failed_check, "verdict": "FAIL"}]}
        (tmp_path / "report.json").write_text(json.dumps({"results": [result]}))
        return main([lab, f"--out={tmp_path}"])

    assert "tools/run_canary.py" in all_steps()[f"lab/{name}"]
    expected = MUST_FAIL[SUITES[name].target]
    assert (status("false", expected), status("false", "rto"), status("true", expected)) == (0, 1, 1)


def test_parts_and_single_steps_can_be_chosen():
    assert list(select(all_steps(), ["lab/storm", "package"])) == ["compiled/build", "package", "lab/storm"]
    with pytest.raises(ValueError, match="no part or step 'labs'"):
        select(all_steps(), ["labs"])


@pytest.mark.parametrize(
    ("resume", "sources", "repeated"),
    [(True, "same", "bad"), (True, "changed", "bad good"), (False, "same", "bad good")],
)
def test_a_step_is_left_out_only_when_resuming_after_it_passed_on_the_same_sources(tmp_path, resume, sources, repeated):
    log = tmp_path / "log"
    steps = {name: ["sh", "-c", f'echo {name} >>"$0"; [ {name} = good ]', str(log)] for name in ("bad", "good")}
    assert not check(steps, tmp_path, "same", resume=False)
    log.unlink()
    assert not check(steps, tmp_path, sources, resume=resume)
    assert sorted(log.read_text().split()) == repeated.split()


@pytest.mark.parametrize(
    ("path", "counts"),
    [
        ("src/new.py", True),
        ("requirements.lock", True),
        ("tools/package/debian/control", True),
        ("tools/package/acceptance/steps.py", False),
        ("tests/test_new.py", False),
        ("docs/reference/results.md", False),
    ],
)
def test_an_uncommitted_change_of_the_product_counts_as_other_sources(tmp_path, path, counts):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    before = sources_digest(tmp_path)
    (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / path).touch()
    assert (sources_digest(tmp_path) != before) == counts


def test_the_tools_that_build_the_cloud_image_are_installed_only_for_its_part():
    assert {"mmdebstrap", "fdisk", "dosfstools"} <= set(preparation(select(all_steps(), ["third-party"])))
    assert preparation(select(all_steps(), ["lab"])) == [".ci/prepare"]


def test_the_peers_of_the_published_benchmarks_are_installed():
    assert {"fio", "nbdkit", "libnbd-bin", "victoria-metrics"} <= set(preparation(select(all_steps(), ["figures"])))
