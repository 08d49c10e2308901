"""restart-storm: all nodes are repeatedly killed and restarted at random under load, and must then converge.

The schedule is generated from the seed in advance. Each node has its own, so one, two or all nodes may be down at once,
and some are killed while still starting. Availability during the storm is not checked, because there is often no
quorum. The checks require that nothing is lost and that the cluster converges.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import ClassVar

import msgspec

from plasmacloud.lab.engine.checks import (
    Case,
    check_completed,
    check_fault_landed,
    check_longest,
    check_traffic,
    data_checks,
    outage_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import START_DEADLINE_S, Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.process import EndProcess, kill
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.verify.availability import traffic
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import LeaderSeen

UP_S = (0.3, 4.0)
DOWN_S = (0.05, 1.5)


class Strike(msgspec.Struct, frozen=True, order=True):
    """One kill and its restart. Times are seconds since the start of the storm."""

    at_s: float
    node: str
    back_s: float


def draw_storm(rng: random.Random, nodes: Sequence[str], length_s: float) -> list[Strike]:
    """Generate a sorted random schedule of kills and restarts that hits every node at least once."""
    strikes: list[Strike] = []
    for node in nodes:
        at_s = rng.uniform(0.0, min(UP_S[1], length_s) / 2)
        while not strikes or strikes[-1].node != node or at_s < length_s:
            back_s = at_s + rng.uniform(*DOWN_S)
            strikes.append(Strike(at_s, node, back_s))
            at_s = back_s + rng.uniform(*UP_S)
    return sorted(strikes)


class RestartStorm(Scenario):
    """Sends SIGKILL to random nodes at random times, and restarts each shortly afterwards."""

    name = "restart-storm"
    must_hold = "all nodes are killed and restarted at random: the cluster then converges, and nothing is lost"
    default_trials = 1
    thresholds: ClassVar[Mapping[str, float]] = {
        "converge_max_ms": 15_000,
        "rejoin_max_ms": 30_000,
        "kills_per_node_min": 1,
        "traffic_min": 200,
    }

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        await rig.begin_trial(1)
        last_ns = await storm(rig, draw_storm(rig.rng, rig.cluster.names, rig.plan.storm_s))
        await rig.require_writes(last_ns, "after the storm")
        await rig.stable(timeout=START_DEADLINE_S)
        await rig.finish_trial()
        await rig.end_trial(kill(*rig.cluster.names))
        await rig.finish(KEY_PREFIX)

    def judge(self, case: Case) -> list[Check]:
        return [
            check_convergence(case),
            *data_checks(case),
            check_longest("rejoin", rejoin_ms(case), [], case.plan.threshold("rejoin_max_ms")),
            check_everyone_was_hit(case),
            check_fault_landed(case),
            check_traffic(case),
            check_storm_traffic(case),
            check_completed(case, 1),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        values = {
            "storm_gap_ms": outage_distributions(case).get("rto_ms", []),
            "converge_ms": [value for _, value in convergence_ms(case)],
            "rejoin_ms": [value for _, value in rejoin_ms(case)],
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


async def storm(rig: Rig, strikes: Sequence[Strike]) -> int:
    """Execute the schedule step by step, and return the time of the last restart in ns."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    faults: dict[str, EndProcess] = {}
    steps = sorted(
        [(strike.at_s, "kill", strike.node) for strike in strikes]
        + [(strike.back_s, "start", strike.node) for strike in strikes]
    )
    for number, (at_s, what, node) in enumerate(steps):
        await asyncio.sleep(max(0.0, began + at_s - loop.time()))
        if what == "kill":
            rig.record_unexpected_exits(rig.cluster.processes())
            faults[node] = kill(node)
            await faults[node].inject(rig)
        else:
            await faults[node].undo(rig)
        rig.doing(f"storm: {number + 1} of {len(steps)} kills and restarts")
        rig.watcher.fast(False)
        rig.recorder.flush()
    return time.monotonic_ns()


def convergence_ms(case: Case) -> list[tuple[int, float]]:
    """Return the time from the last restart until every node had reported the same leader twice."""
    values = []
    for trial in case.trials:
        last_ns = trial.restarts[-1].at_ns if trial.restarts else case.end_ns
        agreed = [
            event.at_ns
            for event in case.record.events
            if isinstance(event, LeaderSeen) and event.trial == trial.number and event.at_ns > last_ns
        ]
        if agreed:
            values.append((trial.number, (agreed[0] - last_ns) / 1e6))
    return values


def rejoin_ms(case: Case) -> list[tuple[int, float]]:
    """Return the time from the last restart until every node had caught up."""
    return [
        (trial.number, (trial.caught_up.at_ns - trial.restarts[-1].at_ns) / 1e6)
        for trial in case.trials
        if trial.restarts and trial.caught_up is not None and trial.caught_up.ok
    ]


def check_storm_traffic(case: Case) -> Check:
    """Check that enough writes were acknowledged during the storm for a loss to be detectable."""
    required = int(case.plan.threshold("traffic_min"))
    storms = [(t.fault.at_ns, t.restarts[-1].at_ns) for t in case.trials if t.fault is not None and t.restarts]
    count = sum(traffic(case.ack_ns, begin, end, required).acknowledged for begin, end in storms)
    verdict = Verdict.PASS if count >= required else Verdict.VOID
    return Check("storm-traffic", verdict, f"{count} acknowledged writes", f">= {required} writes")


def check_convergence(case: Case) -> Check:
    """Check that all nodes agreed on a leader within ``converge_max_ms`` of the last restart."""
    return check_longest("converged", convergence_ms(case), [], case.plan.threshold("converge_max_ms"))


def check_everyone_was_hit(case: Case) -> Check:
    """Check that every node was killed and restarted often enough."""
    least = int(case.plan.threshold("kills_per_node_min"))
    kills = Counter(node for trial in case.trials for fault in trial.faults for node in fault.nodes)
    nodes = sorted({sample.node for sample in case.record.statuses} | set(kills))
    returns = Counter(restart.node for trial in case.trials for restart in trial.restarts)
    findings = [
        f"{node} was killed {kills[node]} times and came back {returns[node]} times"
        for node in nodes
        if kills[node] < least or returns[node] < kills[node]
    ]
    problems = findings if nodes else ["no node was observed"]
    measured = ", ".join(f"{node}: {kills[node]}" for node in nodes) or "nothing"
    return Check.of("everyone-hit", problems, f"kills {measured}", f">= {least} per node", Verdict.INCONCLUSIVE)
