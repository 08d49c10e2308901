"""Selection of the scenarios and trial counts that fit a time budget. No I/O.

The costs were measured on two busy cores. They are estimates: a run that takes longer is not aborted.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.scenarios.restart_storm import UP_S, RestartStorm


class Cost(NamedTuple):
    """Run time in seconds, excluding cluster startup: once per scenario, and per trial."""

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
    "s3-metadata-loss": Cost(8, 15),
    "s3-store-restore": Cost(8, 25),
    "s3-missing-mount": Cost(8, 15),
    "flaredb-pd-failover": Cost(5, 10),
    "flaredb-region-split": Cost(5, 12),
    "flaredb-cross-cluster": Cost(15, 20),
    "storm": Cost(5, 8),
    "soak": Cost(5, 8),
}
"""Costs in order of selection: the most informative scenarios come first."""


def fit(
    plans: Sequence[ScenarioPlan], budget_s: float, ready_s: Mapping[str, float]
) -> tuple[list[ScenarioPlan], list[str]]:
    """Return the plans that fit the budget, in their original order, and remarks about those left out.

    ``ready_s`` is the startup time of each target. Every scenario that fits first gets one trial; further trials are
    then added round-robin, up to the planned number.
    """
    order = [*COSTS]
    possible = [at for at, plan in enumerate(plans) if plan.scenario in COSTS]  # Suites have no cost estimate.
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
    return kept, [f"skipped to fit the {budget_s:g} s budget: {', '.join(out)}"] if out else []


def too_slow(scenario: str, ready_s: float) -> str | None:
    """Return why the scenario is meaningless for nodes with this startup time, or None if it is useful."""
    if scenario == RestartStorm.name and ready_s > UP_S[1]:
        return f"the scenario kills nodes within {UP_S[1]:g} s, but they take {ready_s:.0f} s to become ready"
    return None


def _once_s(plan: ScenarioPlan, ready_s: Mapping[str, float]) -> float:
    """Return the cost of the scenario without its trials."""
    longer = {"cluster-formation": plan.hold_s, "write-replicate-commit": plan.load_s, "restart-storm": plan.storm_s}
    return COSTS[plan.scenario].once + longer.get(plan.scenario, 0.0) + ready_s.get(plan.target, 1.0)


def _trial_s(plan: ScenarioPlan, ready_s: Mapping[str, float]) -> float:
    """Return the cost of one trial, including the node restart."""
    cost = COSTS[plan.scenario].trial
    return cost + ready_s.get(plan.target, 0.0) if cost else 0.0
