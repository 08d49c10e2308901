"""membership-churn: members repeatedly join and leave under load while others crash.

In every trial a spare node joins, a member is removed and wiped (and becomes a spare), and a member is killed and
restarted at a random time. Eventually every member has been replaced, including the leader, and every acknowledged
write must still be there.
"""

import asyncio
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.checks import (
    Case,
    check_rto,
    data_checks,
    experiment_checks,
    outage_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.membership import REMOVED_ENDS_S, Membership
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.membership import Join
from plasmacloud.lab.faults.process import kill
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import MembershipChanged, RemovedEnded

KILL_AFTER_S = (0.0, 0.8)
DOWN_S = (0.2, 1.0)
LEADER_SHARE = 0.4
"""The probability that the leader is the member that is killed or removed."""


class MembershipChurn(Scenario):
    """Repeatedly adds one member, removes another and crashes a third."""

    name = "membership-churn"
    must_hold = "members join and leave under load while others crash: service continues and nothing is lost"
    default_trials = 8
    spares = 2
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 5000}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        async with Membership(rig) as roster:
            for number in range(1, rig.plan.trials + 1):
                leadership = await rig.begin_trial(number)
                joining = rig.rng.choice(rig.cluster.outsiders())
                crashing = draw_member(rig, leadership.node)
                crash = asyncio.create_task(self._crash(rig, crashing))
                try:
                    began_ns = await Join(roster, [joining]).inject(rig)
                finally:
                    await crash
                rig.workload.route(rig.cluster.names)
                leadership = await rig.stable()
                leaving = draw_member(rig, leadership.node, but=joining)
                rig.doing(f"removing {leaving}")
                await roster.dismiss(leaving)
                await rig.require_writes(began_ns)
                await rig.finish_trial()
                await rig.end_trial(kill(*rig.cluster.names))
        await rig.finish(KEY_PREFIX)

    async def _crash(self, rig: Rig, node: str) -> None:
        """Kill a member after a random delay, and restart it shortly afterwards."""
        await asyncio.sleep(rig.rng.uniform(*KILL_AFTER_S))
        fault = kill(node)
        await fault.inject(rig)
        await asyncio.sleep(rig.rng.uniform(*DOWN_S))
        await fault.undo(rig)
        rig.watcher.fast(False)

    def judge(self, case: Case) -> list[Check]:
        return [
            check_rto(case, "service"),
            check_churn(case),
            check_removed_end(case),
            *data_checks(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        return {**outage_distributions(case), "write_ms": write_latencies_ms(case)}


def draw_member(rig: Rig, leader: str, *, but: str = "") -> str:
    """Pick a random member, with a bias towards the leader because that is the harder case."""
    others = [name for name in rig.cluster.others(leader) if name != but]
    return leader if leader != but and rig.rng.random() < LEADER_SHARE else rig.rng.choice(others)


def check_churn(case: Case) -> Check:
    """Check that in every trial one member joined and one was removed."""
    findings = []
    gone: list[str] = []
    for trial in case.trials:
        joined = [node for fault in trial.faults if fault.fault == Join.name for node in fault.nodes]
        left = [
            event.node
            for event in case.record.events
            if isinstance(event, MembershipChanged) and event.trial == trial.number and event.change == "removed"
        ]
        gone += left
        if not joined or not left:
            findings.append(f"trial {trial.number}: {len(joined)} joined, {len(left)} left")
    problems = findings if case.trials else ["no member joined or left"]
    measured = f"{len(gone)} members replaced: {' '.join(gone) or 'none'}"
    return Check.of("churn", problems, measured, "one in every trial", Verdict.INCONCLUSIVE)


def check_removed_end(case: Case) -> Check:
    """Check that a removed member exits by itself, so that it neither serves clients nor disrupts the cluster."""
    ends = [event for event in case.record.events if isinstance(event, RemovedEnded)]
    findings = [
        f"trial {event.trial}: {event.node} (process {event.pid}) was still up {REMOVED_ENDS_S:g} s after removal"
        for event in ends
        if event.status is None
    ]
    statuses = sorted({event.status for event in ends if event.status is not None})
    ended = sum(event.status is not None for event in ends)
    measured = f"{ended} of {len(ends)} stopped by themselves, with status {', '.join(map(str, statuses)) or 'none'}"
    check = Check.of("removed-stop", findings, measured, f"all, within {REMOVED_ENDS_S:g} s")
    return check.needs(ends, "no running member was removed")
