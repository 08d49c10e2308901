"""A run never passes with a scenario or a power cut that was not tested, and every report says why."""

import json
import xml.etree.ElementTree as ET

import msgspec
import pytest
from lab_handmade import good_record, write_record

from plasmacloud.lab import planner, runner
from plasmacloud.lab.engine.coverage import Coverage, Omission
from plasmacloud.lab.report.partial import page_so_far
from plasmacloud.verify.events import UnsyncedDropped
from support.cli import invoke

NO_NFT = Omission("vmc/vm-power-cut", "cannot find nft", "install nftables")


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs `plasma lab run` with a prepared record in place of a cluster."""

    def run(record, coverage, *arguments, other_plans=()):
        async def write_evidence(plans, root, display, prepare):
            write_record(root / runner.directory_name(record.plan), record)
            return {}

        monkeypatch.setattr(planner, "make_plans", lambda request: ([record.plan, *other_plans], coverage))
        monkeypatch.setattr(runner, "_run_all", write_evidence)
        return invoke("lab", "run", "--out", tmp_path, *arguments)

    return run


def power_cut_record(**details):
    record = good_record()
    record.events.append(UnsyncedDropped(at_ns=record.events[-1].at_ns, node="n1", dropped_bytes=0, files=0, **details))
    return record


def assert_inconclusive_everywhere(root, result, *phrases):
    reevaluated = invoke("lab", "report", root)
    assert (result.exit_code, reevaluated.exit_code) == (1, 1)
    assert "the evidence is intact" in reevaluated.stdout
    texts = (result.stdout, reevaluated.stdout, (root / "report.txt").read_text())
    places = [" ".join(text.partition("╭")[2].partition("╰")[0].replace("│", "").split()) for text in texts]
    places.append((root / "report.html").read_text().partition("<header")[2].partition("</div>")[0])
    places += [(root / name).read_text() for name in ("report.json", "junit.xml")]
    for place in places:
        for phrase in ("INCONCLUSIVE", *phrases):
            assert phrase in place
    assert ET.parse(root / "junit.xml").getroot().get("errors") == "1"


def test_an_omitted_scenario_makes_the_run_inconclusive(run, tmp_path):
    result = run(good_record(), Coverage([NO_NFT]))
    assert_inconclusive_everywhere(tmp_path, result, NO_NFT.name, NO_NFT.cause, NO_NFT.remedy)
    assert "1 of 2 scenarios passed" in result.stdout
    assert "INCONCLUSIVE so far" in page_so_far(tmp_path)
    assert str(NO_NFT) in invoke("lab", "docs", tmp_path / "report.json").stdout


def test_a_power_cut_with_untracked_data_makes_the_run_inconclusive(run, tmp_path):
    gap = "the node uses io_uring; turn it off"
    result = run(power_cut_record(problem="the node uses io_uring", gap=gap), Coverage())
    assert_inconclusive_everywhere(tmp_path, result, gap)


def test_a_named_scenario_that_the_budget_leaves_out_makes_the_run_inconclusive(run, tmp_path):
    record = good_record()
    suite = msgspec.structs.replace(record.plan, target="vmc", scenario="vm-power-cut")
    result = run(record, Coverage(), "leader-kill", "vm-power-cut", "--budget=10m", other_plans=[suite])
    assert_inconclusive_everywhere(tmp_path, result, "vmc/vm-power-cut", "without --budget")


def test_a_lost_write_fails_whatever_was_not_tested(run, tmp_path):
    record = power_cut_record(gap="the node uses io_uring")
    record.readings[0].nodes["n3"].pop()
    run(record, Coverage([NO_NFT]))
    assert json.loads((tmp_path / "report.json").read_text())["verdict"] == "FAIL"


def test_remarks_and_power_cuts_as_0_3_recorded_them_keep_the_verdict(run, tmp_path):
    result = run(power_cut_record(problem="the node uses io_uring"), Coverage(remarks=["no comparison with etcd"]))
    assert result.exit_code == 0
    for name in ("report.txt", "report.html", "report.json"):
        assert "no comparison with etcd" in (tmp_path / name).read_text()
