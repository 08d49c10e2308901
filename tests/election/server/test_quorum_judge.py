"""The quorum evaluator's verdicts. It must never report healthy by mistake."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from plasmacloud.election.server.quorum import Health, Limits, Observation, QuorumEvaluator, Replica
from plasmacloud.election.server.quorum_postgres import count_certain

GOOD = Observation(0.0, readable=True, write_ms=1.0, read=True)
STREAMING = Replica("s1", "streaming", "sync", lag_bytes=0, lag_ms=0.0)


def good(sent_s: float, *replicas: Replica) -> Observation:
    return Observation(sent_s, readable=True, write_ms=1.0, read=True, replicas=replicas)


def test_the_quorum_counts_as_lost_before_the_first_probe() -> None:
    evaluator = QuorumEvaluator(Limits())
    assert evaluator.verdict.health is Health.LOST
    assert not evaluator.verdict.write_ready
    assert evaluator.tick(1e9) is None


def test_one_committed_probe_makes_the_quorum_healthy() -> None:
    evaluator = QuorumEvaluator(Limits())
    change = evaluator.observe(good(0.0), 0.01)
    assert change is not None
    assert (change.before, change.after) == (Health.LOST, Health.HEALTHY)
    assert evaluator.verdict.write_ready
    assert evaluator.observe(good(0.5), 0.51) is None


@pytest.mark.parametrize("why", ["connection refused", "the server is a standby and does not accept writes"])
def test_a_refused_probe_means_lost_immediately(why: str) -> None:
    evaluator = QuorumEvaluator(Limits())
    evaluator.observe(good(0.0), 0.01)
    change = evaluator.observe(Observation(0.5, refusal=why), 0.5)
    assert change is not None
    assert change.after is Health.LOST
    assert change.reason == why
    assert not evaluator.verdict.read_ready


def test_silence_is_degraded_first_and_lost_when_the_last_good_probe_is_too_old() -> None:
    evaluator = QuorumEvaluator(Limits(lost_after_s=2.0))
    evaluator.observe(good(0.0), 0.01)
    change = evaluator.observe(Observation(0.5, silence="no answer within 1 s"), 1.5)
    assert change is not None
    assert change.after is Health.DEGRADED
    assert evaluator.verdict.write_ready
    change = evaluator.observe(Observation(1.5, silence="no answer within 1 s"), 2.5)
    assert change is not None
    assert change.after is Health.LOST
    assert "2.5 s ago" in change.reason


def test_the_verdict_expires_while_a_probe_hangs() -> None:
    evaluator = QuorumEvaluator(Limits(lost_after_s=2.0))
    evaluator.observe(good(10.0), 10.01)
    assert evaluator.expires_s() == 12.0
    assert evaluator.tick(11.99) is None
    change = evaluator.tick(12.0)
    assert change is not None
    assert change.after is Health.LOST
    assert evaluator.expires_s() is None


def test_the_age_of_a_probe_counts_from_when_it_was_sent() -> None:
    evaluator = QuorumEvaluator(Limits(lost_after_s=2.0))
    assert evaluator.observe(good(0.0), 3.0) is None
    assert evaluator.verdict.reasons == ("a write took 3.0 s",)


def test_too_few_synchronous_replicas_are_a_lost_quorum() -> None:
    evaluator = QuorumEvaluator(Limits(min_sync_replicas=1))
    evaluator.observe(good(0.0, STREAMING), 0.01)
    assert evaluator.verdict.health is Health.HEALTHY
    assert evaluator.verdict.sync_replicas == 1
    asynchronous = Replica("s1", "streaming", "async", 0, 0.0)
    change = evaluator.observe(good(0.5, asynchronous), 0.51)
    assert change is not None
    assert change.reason == "0 of 1 required synchronous replicas are streaming"
    assert not evaluator.verdict.write_ready
    assert evaluator.verdict.read_ready


def test_a_hanging_write_without_a_synchronous_replica_means_lost_immediately() -> None:
    evaluator = QuorumEvaluator(Limits(min_sync_replicas=1))
    evaluator.observe(good(0.0, STREAMING), 0.01)
    hung = Observation(0.5, silence="a write was not committed within 1 s", readable=True, read=True)
    change = evaluator.observe(hung, 1.5)
    assert change is not None
    assert change.after is Health.LOST


def test_required_replicas_need_the_pg_monitor_role() -> None:
    hidden = Observation(0.0, readable=True, write_ms=1.0, read=True, replicas_hidden=True, replicas=(STREAMING,))
    evaluator = QuorumEvaluator(Limits(min_sync_replicas=1))
    evaluator.observe(hidden, 0.01)
    assert "pg_monitor" in evaluator.verdict.reasons[0]
    relaxed = QuorumEvaluator(Limits())
    relaxed.observe(hidden, 0.01)
    assert relaxed.verdict.health is Health.HEALTHY


def test_lag_beyond_the_limit_is_degraded_and_critical() -> None:
    evaluator = QuorumEvaluator(Limits(max_lag_bytes=1000))
    evaluator.observe(good(0.0, Replica("s1", "streaming", "async", 1000, 5.0)), 0.01)
    assert evaluator.verdict.health is Health.HEALTHY
    evaluator.observe(good(0.5, Replica("s1", "streaming", "async", 1001, 5.0)), 0.51)
    assert evaluator.verdict.health is Health.DEGRADED
    assert evaluator.verdict.lag_critical
    assert evaluator.verdict.write_ready
    assert evaluator.verdict.max_lag_bytes == 1001


def test_a_replica_that_does_not_stream_is_degraded() -> None:
    evaluator = QuorumEvaluator(Limits())
    evaluator.observe(good(0.0, Replica("s1", "catchup", "async", 10, 5.0)), 0.01)
    assert evaluator.verdict.reasons == ("replica s1 is catchup",)


REPLICAS = st.lists(
    st.builds(
        Replica,
        st.sampled_from(["a", "b"]),
        st.sampled_from(["streaming", "catchup", ""]),
        st.sampled_from(["sync", "quorum", "async", ""]),
        st.one_of(st.none(), st.integers(0, 5000)),
        st.none(),
    ),
    max_size=3,
).map(tuple)
STEPS = st.lists(
    st.tuples(
        st.floats(0, 3), st.floats(0, 3), st.sampled_from(["good", "refusal", "silence", "hung", "tick"]), REPLICAS
    ),
    max_size=30,
)


@given(STEPS, st.integers(0, 2), st.sampled_from([0, 1000]))
@example([(2.0985217648782926, 2.0, "good", ())], 0, 0)  # a difference and a sum that round to different sides
def test_healthy_implies_a_recent_write_and_all_replica_limits_met(
    steps: list[tuple[float, float, str, tuple[Replica, ...]]], wanted: int, max_lag: int
) -> None:
    limits = Limits(min_sync_replicas=wanted, max_lag_bytes=max_lag, lost_after_s=2.0)
    evaluator = QuorumEvaluator(limits)
    now_s = 0.0
    last: Observation | None = None
    for pause_s, took_s, kind, replicas in steps:
        now_s += pause_s
        sent_s = now_s
        now_s += took_s
        before = evaluator.verdict.health
        if kind == "tick":
            change = evaluator.tick(now_s)
        else:
            seen = Observation(
                sent_s,
                refusal="no" if kind == "refusal" else "",
                silence="late" if kind in ("silence", "hung") else "",
                read=kind in ("good", "hung"),
                replicas=replicas if kind in ("good", "hung") else (),
            )
            last = seen if kind == "good" else None if kind == "refusal" else last
            change = evaluator.observe(seen, now_s)
        verdict = evaluator.verdict
        assert (change is not None) == (before is not verdict.health)
        if verdict.write_ready:
            assert last is not None
            assert now_s - last.sent_s < limits.lost_after_s or kind == "tick"
            assert sum(r.synchronous for r in last.replicas) >= wanted
        if verdict.health is Health.HEALTHY:
            assert last is not None
            assert all(r.state == "streaming" for r in last.replicas)
            assert not max_lag or all((r.lag_bytes or 0) <= max_lag for r in last.replicas)
        evaluator.tick(now_s)
        expires_s = evaluator.expires_s()
        assert not evaluator.verdict.write_ready or (expires_s is not None and expires_s > now_s)


SYNC, POTENTIAL, EITHER = (Replica("s", "streaming", state) for state in ("sync", "potential", "quorum"))


@pytest.mark.parametrize(
    ("names", "replicas", "others", "certain"),
    [
        ("", [Replica("s", "streaming", "async")], [], 0),
        ("s", [SYNC, POTENTIAL], [], 1),
        ("FIRST 2 (s, t)", [SYNC, SYNC], [], 2),
        ("*", [POTENTIAL], [SYNC], 0),  # a subscriber is waited for in place of the replica
        ("ANY 1 (s, t)", [EITHER, EITHER], [], 1),
        ("any 2 (s, t, u)", [EITHER, EITHER, EITHER], [], 2),
        ("ANY 1 (*)", [EITHER], [EITHER], 0),
        ("ANY 2 (*)", [EITHER, EITHER], [EITHER], 1),
        ("ANY 2 (*)", [Replica("s", "catchup", "quorum"), EITHER], [], 1),
    ],
)
def test_guaranteed_replicas_are_counted_from_synchronous_standby_names(
    names: str, replicas: list[Replica], others: list[Replica], certain: int
) -> None:
    assert count_certain(names, replicas, others) == certain


def test_fewer_guaranteed_replicas_than_required_is_degraded() -> None:
    evaluator = QuorumEvaluator(Limits(min_sync_replicas=2))
    seen = Observation(0.0, readable=True, write_ms=1.0, read=True, replicas=(EITHER, EITHER), certain_replicas=1)
    evaluator.observe(seen, 0.01)
    assert evaluator.verdict.health is Health.DEGRADED
    assert "synchronous_standby_names" in evaluator.verdict.reasons[0]
