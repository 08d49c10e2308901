"""The storm accepts a right diagnosis, and fails each kind of wrong one."""

import asyncio
from types import SimpleNamespace

import pytest

from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.journal import Journal
from plasmacloud.lab.targets.cluster.storm.model.causes import Causes
from plasmacloud.lab.targets.cluster.storm.model.diagnosis import DIAGNOSES, false_blame, false_green, missed_fault
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.status_judge import StatusJudge
from plasmacloud.operations.health.causes import _RULES
from support.virtual_time import in_virtual_time, running

WITHOUT_A_FAULTY_MACHINE = {
    *("blackout", "ceph-link-down", "kill-guest", "freeze-guest", "kill-firmware", "missing-firmware"),
    *("old-directory", "damaged-file", "bridge-recreated"),
}


def report(*causes, green=False):
    causes = [dict(zip(("machine", "kind"), it.split(), strict=True), says="has a fault") for it in causes]
    return {"causes": causes, "may_die": green, "sentence": "Any one host may die" if green else "No host may die"}


def test_every_fault_of_a_machine_has_a_diagnosis_that_the_status_can_give():
    assert FAULTS.keys() - DIAGNOSES.keys() == WITHOUT_A_FAULTY_MACHINE
    assert DIAGNOSES.keys() <= FAULTS.keys()
    assert {kind for it in DIAGNOSES.values() for kind in it.kinds} <= {kind for kind, *_ in _RULES.values()}


@pytest.mark.parametrize("wrong", [report(), report(green=True), report("h1 unreachable"), report("h2 clock")])
def test_silence_the_wrong_kind_and_the_wrong_machine_miss_the_fault(wrong):
    assert not missed_fault(report("h1 clock"), "wrong-clock", ["h1"])
    assert "instead of clock on h1" in missed_fault(wrong, "wrong-clock", ["h1"])


def test_a_fault_that_the_cluster_repairs_must_be_named_until_the_status_is_green():
    assert not missed_fault(report(green=True), "freeze-pool", ["h1"])
    assert missed_fault(report(), "freeze-pool", ["h1"])


def test_blaming_a_healthy_machine_fails_even_beside_the_right_cause():
    assert not false_blame(report("h1 link"), {"h1"})
    assert "unreachable on h2" in false_blame(report("h1 link", "h2 unreachable"), {"h1"})


@pytest.mark.parametrize(
    ("kind", "says"),
    [("packet-loss", "has packet loss to h1 on the cluster network"), ("clock", "or h1 has a wrong clock")],
)
def test_a_fault_between_two_machines_may_stand_at_the_healthy_one_only_if_it_names_the_faulty_one(kind, says):
    status = report(f"h2 {kind}")
    assert false_blame(status, {"h1"})
    status["causes"][0]["says"] = says
    assert not false_blame(status, {"h1"})


def test_a_green_status_fails_only_while_a_guest_is_down():
    assert not false_green(report(green=True), [])
    assert not false_green(report(), ["web"])
    assert "web" in false_green(report(green=True), ["web"])


def storm_that_reports(status, directory):
    """Return a storm whose guest has never written and has no process."""

    async def send(*_request, **_options):
        return SimpleNamespace(is_complete=True, json=status)

    deployment = SimpleNamespace(
        with_role=lambda _: ["h1", "h2"], hosts=["h1"], machines=SimpleNamespace(running=bool), processes=lambda *_: []
    )
    return SimpleNamespace(
        api=SimpleNamespace(send=send),
        deployment=deployment,
        journal=Journal(directory),
        causes=Causes(),
        disks={"web": SimpleNamespace(uuid="1")},
        facts={"vm/web": "running"},
        is_restoring_store=False,
        consoles=SimpleNamespace(guest=lambda _: SimpleNamespace(progress_s=0)),
        plan=SimpleNamespace(threshold=lambda _: 20),
        deadline_s=60,
    )


@pytest.mark.parametrize(
    ("fault", "status", "seconds", "rules"),
    [
        ("power-cut", report("h1 unreachable"), 30, set()),
        ("power-cut", report("h2 unreachable"), 5, {"truth/false-blame", "truth/missed-fault"}),
        ("kill-guest", report(green=True), 10, set()),
        ("kill-guest", report(green=True), 30, {"truth/false-green"}),
        ("blackout", report(green=True), 2, {"truth/false-green"}),
    ],
)
@in_virtual_time
async def test_a_wrong_status_becomes_a_finding_of_the_round(tmp_path, fault, status, seconds, rules):
    judge = StatusJudge(storm := storm_that_reports(status, tmp_path))
    judge.begin_fault(fault, ["h1"])
    async with running(judge.watch()):
        await asyncio.sleep(seconds)
        await judge.await_diagnosis(Step(1, fault, for_s=14), ["h1"], [fault])
    assert {finding.rule for finding in storm.journal.observations.findings} == rules


@pytest.mark.parametrize(
    ("backup", "is_wrong"), [({"vm/1": "running"}, True), ({"vm/1": "stopped"}, False), ({}, False)]
)
@in_virtual_time
async def test_a_restored_store_must_run_only_the_vms_that_ran_at_its_backup(tmp_path, backup, is_wrong):
    judge = StatusJudge(storm := storm_that_reports(report(green=True), tmp_path))
    storm.is_restoring_store, storm.store_backup = True, backup
    async with running(judge.watch()):
        await asyncio.sleep(30)
    assert bool(storm.journal.observations.findings) == is_wrong
