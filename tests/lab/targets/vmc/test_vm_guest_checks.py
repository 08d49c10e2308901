"""The verdicts on faults of guests, agents and the store, which leave the hosts running."""

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from plasmacloud.lab.targets.vmc.checks import (
    check_agent_back,
    check_paused,
    check_store_back,
    check_ticking_on,
    check_unaffected_vms,
)
from plasmacloud.lab.targets.vmc.failovers import Evidence
from plasmacloud.lab.targets.vmc.observations import AgentBack, ClusterState, StoreBack, VmBefore
from plasmacloud.lab.targets.vmc.store_records import PREFIX, Change
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.history import Op, Outcome

MS = 1_000_000


def tick(vm: str, at_ms: int, counter: int, boot: int = 1) -> Op:
    return Op(1, 1, counter, "h1", f"{vm} tick {counter}", str(boot), at_ms * MS, at_ms * MS, Outcome.OK, counter)


def case() -> Any:
    trial = SimpleNamespace(number=1, closed_ns=2_000 * MS)
    return SimpleNamespace(trials=[trial], plan=SimpleNamespace(threshold=lambda _: 1000.0))


def evidence(**facts: Any) -> Evidence:
    """vm1 on h1, which was hit, and vm2 on h2; both tick each 100 ms."""
    owners = [
        Change(1, 1, f"{PREFIX}owners/{vm}", msgspec.Raw(msgspec.json.encode(owner)))
        for vm, owner in (
            ("vm1", {"uuid": "u", "generation": 1, "phase": "running", "host": "h1"}),
            ("vm2", {"uuid": "v", "generation": 1, "phase": "running", "host": "h2"}),
        )
    ]
    before = {"vm1": VmBefore("h1", 1, 1, 0), "vm2": VmBefore("h2", 1, 1, 0)}
    known: dict[str, Any] = {
        "ticks": {vm: [tick(vm, at_ms, at_ms // 100) for at_ms in range(100, 2_000, 100)] for vm in before},
        "changes": owners,
        "situations": [ClusterState(1, 50 * MS, 0, "h1", "h2", "h3", before)],
        "processes": [],
        "old_copies": [],
        "agents": [AgentBack(1, "h1", 300.0)],
        "store_back": [StoreBack(1, ("vm1", "vm2"), 400.0)],
        "disks": {},
        "consoles": {},
    }
    return Evidence(**{**known, **facts})


def test_unaffected_guests_pass() -> None:
    assert check_ticking_on(case(), evidence()).verdict is Verdict.PASS
    assert check_agent_back(case(), evidence()).verdict is Verdict.PASS
    (undisturbed,) = check_unaffected_vms(case(), evidence(), everywhere=True)
    assert (undisturbed.verdict, undisturbed.measured) == (Verdict.PASS, "2 of 2 kept running")


def test_a_guest_that_stalls_for_too_long_fails() -> None:
    ticks = {"vm1": [tick("vm1", 100, 1), tick("vm1", 1_900, 2)]}
    found = check_ticking_on(case(), evidence(ticks=ticks))
    assert (found.verdict, found.findings) == (Verdict.FAIL, ("trial 1: 1800 ms",))


def test_a_guest_that_was_restarted_fails() -> None:
    ticks = {vm: [tick(vm, 1_000, 9, boot=2 if vm == "vm1" else 1)] for vm in ("vm1", "vm2")}
    (found,) = check_unaffected_vms(case(), evidence(ticks=ticks), everywhere=True)
    assert found.verdict is Verdict.FAIL


@pytest.mark.parametrize("took_ms", [None, 5_000.0])
def test_an_agent_that_does_not_come_back_in_time_fails(took_ms: float | None) -> None:
    assert check_agent_back(case(), evidence(agents=[AgentBack(1, "h1", took_ms)])).verdict is Verdict.FAIL


def test_old_evidence_of_a_store_outage_requires_guests_to_pause_and_resume() -> None:
    assert check_paused(evidence()).verdict is Verdict.PASS
    assert check_store_back(case(), evidence()).verdict is Verdict.PASS
    ran_on = check_paused(evidence(store_back=[StoreBack(1, ("vm1",), 400.0)]))
    assert (ran_on.verdict, ran_on.findings) == (Verdict.FAIL, ("trial 1: vm2 kept running without a lease",))
    assert check_store_back(case(), evidence(store_back=[StoreBack(1, (), None)])).verdict is Verdict.FAIL
    assert check_paused(evidence(store_back=[])).verdict is Verdict.INCONCLUSIVE
