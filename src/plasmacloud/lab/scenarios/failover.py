"""The trial loop that most scenarios share: write, inject a fault, wait for service, undo, catch up, read back."""

from collections.abc import Callable

from plasmacloud.lab.engine.checks import (
    Case,
    check_rejoin,
    check_rto,
    data_checks,
    experiment_checks,
    outage_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import START_DEADLINE_S, Leadership, Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.verify.checks import Check

MakeFault = Callable[[Rig, Leadership], Fault[Rig]]


async def start_under_load(rig: Rig) -> None:
    """Start the cluster, wait for a leader, and start the workload."""
    await rig.start()
    await rig.stable(timeout=START_DEADLINE_S)
    rig.workload.start()


async def one_trial(rig: Rig, number: int, make_fault: MakeFault, *, restart_at_once: bool = False) -> None:
    """Run one trial.

    With ``restart_at_once``, or if no node survives, the fault is undone immediately, because service cannot resume
    until the affected nodes run again.
    """
    leadership = await rig.begin_trial(number)
    fault = make_fault(rig, leadership)
    fault_ns = await fault.inject(rig)
    if restart_at_once or not rig.cluster.running():
        await fault.undo(rig)
    await rig.require_writes(fault_ns)
    await rig.finish_trial()
    await rig.end_trial(fault)


class FailoverScenario(Scenario):
    """A scenario that repeats one fault on a running cluster. Subclasses provide the fault."""

    restart_at_once = False

    def fault(self, rig: Rig, leadership: Leadership) -> Fault[Rig]:
        raise NotImplementedError

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        for number in range(1, rig.plan.trials + 1):
            await one_trial(rig, number, self.fault, restart_at_once=self.restart_at_once)
        await rig.finish(KEY_PREFIX)

    def judge(self, case: Case) -> list[Check]:
        return [
            check_rto(case),
            *self.own_checks(case),
            *data_checks(case),
            check_rejoin(case),
            *experiment_checks(case),
        ]

    def own_checks(self, case: Case) -> list[Check]:
        """Return the scenario's checks in addition to the common ones."""
        return []

    def distributions(self, case: Case) -> dict[str, list[float]]:
        return {**outage_distributions(case), "write_ms": write_latencies_ms(case)}
