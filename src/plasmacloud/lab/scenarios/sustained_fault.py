"""Base classes of scenarios with a sustained fault: service must continue during it and fully recover afterwards."""

import asyncio
import time
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.checks import (
    Case,
    check_longest,
    check_rto,
    data_checks,
    experiment_checks,
    outage_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.verify.checks import Check

HELD_S = 2.0
ALONE_S = 1.0
HELD_ELECTION_TIMEOUTS = 4
"""A silent node is detected only if the silence lasts longer than an election timeout."""


class RejoinScenario(Scenario):
    """A scenario in which service must continue during each fault, and every node must catch up after it."""

    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 5000, "rejoin_max_ms": 30_000}

    def rejoin_ms(self, case: Case) -> list[tuple[int, float]]:
        """Return, for each trial, the time from the end of the fault until every node had caught up."""
        return [
            (trial.number, trial.caught_up.waited_ms)
            for trial in case.trials
            if trial.caught_up is not None and trial.caught_up.ok
        ]

    def judge(self, case: Case) -> list[Check]:
        behind = [trial.number for trial in case.trials if trial.caught_up is not None and not trial.caught_up.ok]
        return [
            check_rto(case),
            *data_checks(case),
            check_longest("rejoin", self.rejoin_ms(case), behind, case.plan.threshold("rejoin_max_ms")),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        values = {
            **outage_distributions(case),
            "rejoin_ms": [value for _, value in self.rejoin_ms(case)],
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


class SustainedFaultScenario(RejoinScenario):
    """A scenario that holds a fault provided by the subclass. ``rto_max_ms`` limits the outage during the fault."""

    default_trials = 4

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault[Rig]:
        raise NotImplementedError

    async def prepare(self, rig: Rig) -> None:
        """Prepare the rig before the nodes start."""
        if rig.cluster.network is not None:
            await rig.cluster.network.start()

    async def drive(self, rig: Rig) -> None:
        await self.prepare(rig)
        await start_under_load(rig)
        for number in range(1, rig.plan.trials + 1):
            leadership = await rig.begin_trial(number)
            fault = self.fault(rig, leadership, number)
            await self._trial(rig, fault)
        await rig.finish(KEY_PREFIX)

    async def _trial(self, rig: Rig, fault: Fault[Rig]) -> None:
        held_s = max(HELD_S, HELD_ELECTION_TIMEOUTS * rig.plan.traits.election_timeout_ms / 1e3)
        fault_ns = await fault.inject(rig)
        if len(rig.cluster.names) == 1:  # a single node may not serve until the fault ends
            await asyncio.sleep(ALONE_S)
            await fault.undo(rig)
        await rig.require_writes(fault_ns, "during the fault")
        await asyncio.sleep(held_s - (time.monotonic_ns() - fault_ns) / 1e9)
        await rig.finish_trial()
        await rig.end_trial(fault)


class OneNodeScenario(SustainedFaultScenario):
    """A scenario whose fault hits the leader in odd trials and a follower in even ones."""

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault[Rig]:
        names = rig.cluster.names
        leader = leadership.node or names[0]
        return self.of(leader if trial % 2 or len(names) == 1 else rig.rng.choice(rig.cluster.others(leader)), trial)

    def of(self, node: str, trial: int) -> Fault[Rig]:
        raise NotImplementedError
