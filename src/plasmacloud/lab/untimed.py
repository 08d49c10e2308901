"""Plans for `plasma lab run --untimed`, which judges safety and eventual recovery but not speed.

The changed limits are part of the plan, so the reports show them and a re-evaluation gives the same verdict.
"""

import math

from msgspec.structs import replace

from plasmacloud.lab.engine.plan import UNTIMED, ScenarioPlan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.registry.scenarios import SCENARIOS

DEADLINE_S = 120.0
"""A system that has not recovered after this time counts as hung."""
RATE_PER_S = 100
"""A higher rate serves only to measure outages more precisely."""
_DATA_LOSS_LIMITS = {"unreplicated_max_ms"}
"""These thresholds are durations, but raising them would excuse lost writes."""


def without_time_limits(plan: ScenarioPlan, request: RunRequest) -> ScenarioPlan:
    """Raise every limit on a duration to the deadline and lighten the load. The user's explicit settings remain."""
    deadline_s = max(plan.recovery_deadline_s, DEADLINE_S)
    deadline_by_unit = {
        "_ms": deadline_s * 1000,
        "_s": deadline_s,
        "_election_timeouts": math.ceil(deadline_s * 1000 / max(1, plan.traits.election_timeout_ms)),
    }
    thresholds = dict(plan.thresholds)
    for name, limit in plan.thresholds.items():
        disabled = limit == 0
        if disabled or name in _DATA_LOSS_LIMITS or f"{plan.scenario}.{name}" in request.thresholds:
            continue
        for unit, deadline in deadline_by_unit.items():
            if name.endswith(unit):
                thresholds[name] = max(limit, deadline)
    if plan.scenario in SCENARIOS and request.rate_per_s is None and plan.rate_per_s > RATE_PER_S:
        clients = request.clients or math.ceil(plan.clients * RATE_PER_S / plan.rate_per_s)
        plan = replace(plan, rate_per_s=RATE_PER_S, clients=clients)
    return replace(
        plan, thresholds=thresholds, recovery_deadline_s=deadline_s, options={**plan.options, UNTIMED: "yes"}
    )
