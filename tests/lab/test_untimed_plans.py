"""`plasma lab run --untimed` lifts the limits on durations, and no other limits."""

from msgspec.structs import replace

from plasmacloud.lab.engine.plan import FULL
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.untimed import without_time_limits

REQUEST = RunRequest(
    scenarios=("leader-kill",),
    targets=(),
    preset=FULL,
    trials=1,
    seed=1,
    nodes=3,
    clients=None,
    rate_per_s=None,
    op_timeout_ms=None,
    thresholds={},
)


def test_durations_are_limited_only_by_the_deadline_and_the_load_is_light():
    (timed,), _ = make_plans(REQUEST)
    plan = without_time_limits(timed, REQUEST)
    assert (timed.untimed, plan.untimed) == (False, True)
    assert plan.thresholds == {"rto_max_ms": 120_000, "rejoin_max_ms": 120_000}
    assert (plan.recovery_deadline_s, plan.rate_per_s, plan.clients) == (120, 100, 25)


def test_limits_on_data_loss_and_counts_and_disabled_checks_are_unchanged():
    (timed,), _ = make_plans(REQUEST)
    thresholds = {"unreplicated_max_ms": 1000, "traffic_min": 200, "cleanup_max_ms": 0}
    assert without_time_limits(replace(timed, thresholds=thresholds), REQUEST).thresholds == thresholds


def test_an_explicit_threshold_and_rate_take_precedence():
    request = replace(REQUEST, thresholds={"leader-kill.rto_max_ms": 1}, rate_per_s=400)
    (timed,), _ = make_plans(request)
    plan = without_time_limits(timed, request)
    assert (plan.threshold("rto_max_ms"), plan.rate_per_s) == (1, 400)
