"""Clients compete for a lock while members are paused: it has one holder, and the simulator finds a second one."""

import pytest
from noted_seeds import find_with_seeds

from plasmacloud.chainfire.services.key_queue import Caller, KeyQueues, QueueEntry, delete
from plasmacloud.sim.clients.lockers import Lockers
from plasmacloud.sim.options import FaultKind, Options, WorkloadOptions
from plasmacloud.sim.simulation import Simulation, SimulationOutcome


class FoundKeysAreNotPutAgain(KeyQueues):
    """A repeated call leaves the key as the abandoned call has put it."""

    async def _write(self, caller: Caller, place: QueueEntry) -> bool:
        return True


class FirstKeysAreRemoved(KeyQueues):
    """An abandoned call removes a key that it only found, even if that holds the lock."""

    async def _remove(self, caller: Caller, place: QueueEntry) -> None:
        if place.written == place.created:
            await super()._remove(caller, place)
        else:
            await caller.txn([delete(place.key)])


def run(seed: int) -> SimulationOutcome:
    workload = WorkloadOptions(clients=1, lockers=4)
    return Simulation(Options(seed=seed, workload=workload, mean_gap_s={FaultKind.PAUSE: 2.0})).run()


def test_the_lock_is_passed_on_while_members_are_paused() -> None:
    outcome = run(1)
    assert not outcome.failed, "\n".join([outcome.text, *outcome.last_words])
    assert outcome.counts["locks acquired"] > 10


@pytest.mark.parametrize("mutant", [FoundKeysAreNotPutAgain, FirstKeysAreRemoved])
def test_a_second_holder_is_found(mutant: type[KeyQueues], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lockers, "queues_class", mutant)
    assert find_with_seeds(lambda seed: run(seed).rule == "a lock has one holder", range(1, 25))
