"""Which scenarios, and how many trials of each, fit into a given time. Pure.

The costs are what scenarios took on two busy cores. They are estimates: a run that takes longer is not cut off.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.scenarios.restart_storm import UP_S, RestartStorm


class Cost(NamedTuple):
    """Seconds besides the start of the cluster: for the scenario, and for each trial."""

    once: float
    trial: float


COSTS: Final[Mapping[str, Cost]] = {
    "s3-node-failure": Cost(8, 15),
    "flaredb-node-failure": Cost(8, 15),
    "leader-kill": Cost(3, 3),
    "node-kill": Cost(3, 3),
    "power-loss": Cost(3, 3),
    "rolling-restart": Cost(3, 3),
    "pause": Cost(3, 5),
    "partition": Cost(4, 5),
    "quorum-loss": Cost(3, 6),
    "follower-kill": Cost(3, 3),
    "leader-term": Cost(3, 3),
    "write-replicate-commit": Cost(5, 0),
    "restart-storm": Cost(12, 0),
    "flapping": Cost(4, 5),
    "loss": Cost(4, 5),
    "delay": Cost(4, 5),
    "rate": Cost(4, 5),
    "wan": Cost(6, 8),
    "torn-write": Cost(4, 5),
    "fsync-error": Cost(4, 5),
    "disk-full": Cost(4, 5),
    "slow-disk": Cost(4, 4),
    "clock-jump": Cost(4, 4),
    "cpu-starved": Cost(4, 5),
    "memory-pressure": Cost(4, 4),
    "cluster-formation": Cost(5, 0),
    "leader-only-write": Cost(3, 3),
    "rolling-upgrade": Cost(8, 5),
    "cluster-join": Cost(8, 25),
    "quorum-recover": Cost(8, 12),
    "membership-churn": Cost(8, 10),
    "watch-recovery": Cost(8, 5),
    "lease-expiry": Cost(8, 15),
    "s3-sigv4": Cost(8, 0),
    "flaredb-pd-failover": Cost(5, 10),
    "flaredb-region-split": Cost(5, 12),
    "flaredb-cross-cluster": Cost(15, 20),
    "storm": Cost(5, 8),
    "soak": Cost(5, 8),
}
"""In the order in which scenarios are chosen: what tells most comes first."""


def fit(
    plans: Sequence[ScenarioPlan], budget_s: float, ready_s: Mapping[str, float]
) -> tuple[list[ScenarioPlan], list[str]]:
    """The plans that fit, in their order, and what was left out. ``ready_s``: how long a target takes to start.

    Every scenario that fits gets one trial first; then all get more in turn, up to as many as were planned.
    """
    order = [*COSTS]
    possible = [at for at, plan in enumerate(plans) if plan.scenario in COSTS]  # nobody knows how long a suite takes
    wanted = sorted(possible, key=lambda at: order.index(plans[at].scenario))
    trials: dict[int, int] = {}
    left_s = budget_s
    for at in wanted:
        cost_s = _once_s(plans[at], ready_s) + _trial_s(plans[at], ready_s)
        if cost_s <= left_s:
            trials[at] = 1
            left_s -= cost_s
    growing = True
    while growing:
        growing = False
        for at in [at for at in wanted if at in trials and trials[at] < plans[at].trials]:
            cost_s = _trial_s(plans[at], ready_s)
            if cost_s <= left_s:
                trials[at] += 1
                left_s -= cost_s
                growing = True
    text = f"as many trials as fit into {budget_s:g} s"
    kept = [
        msgspec.structs.replace(plan, trials=trials[at], shortened="; ".join(filter(None, (plan.shortened, text))))
        for at, plan in enumerate(plans)
        if at in trials
    ]
    out = [f"{plan.target}/{plan.scenario}" for at, plan in enumerate(plans) if at not in trials]
    return kept, [f"does not fit into {budget_s:g} s: {', '.join(out)}"] if out else []


def too_slow(scenario: str, ready_s: float) -> str | None:
    """Why a scenario would say nothing about nodes that take so long to get ready; None: it would."""
    if scenario == RestartStorm.name and ready_s > UP_S[1]:
        return f"nodes are killed within {UP_S[1]:g} s there, and take {ready_s:.0f} s to get ready"
    return None


def _once_s(plan: ScenarioPlan, ready_s: Mapping[str, float]) -> float:
    """Without the trials."""
    longer = {"cluster-formation": plan.hold_s, "write-replicate-commit": plan.load_s, "restart-storm": plan.storm_s}
    return COSTS[plan.scenario].once + longer.get(plan.scenario, 0.0) + ready_s.get(plan.target, 1.0)


def _trial_s(plan: ScenarioPlan, ready_s: Mapping[str, float]) -> float:
    """One more trial; nodes start again in each."""
    cost = COSTS[plan.scenario].trial
    return cost + ready_s.get(plan.target, 0.0) if cost else 0.0
