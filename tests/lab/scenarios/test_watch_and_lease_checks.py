"""The checks of watch-recovery and lease-expiry, on good, defective and inconclusive records."""

import msgspec
import pytest
from lab_handmade import MS, good_record, plan

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.plan import FULL
from plasmacloud.lab.engine.recorder import Record
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.registry.scenarios import find_scenario
from plasmacloud.lab.scenarios import lease_expiry, watch_recovery
from plasmacloud.verify import leases
from plasmacloud.verify.checks import Check, Verdict, combine
from plasmacloud.verify.events import AnyEvent, WatcherStarted
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.watches import MessageKind, WatchedTxn, WatchEvent, WatchMessage, keys_of

AT = 1000  # the one trial of a good record begins here, in ms; the fault comes 10 ms later, service 120 ms after it
COUNT = 30


def watched(*left_out: int, gap_ms: int = 0) -> Record:
    """Thirty transactions, one in each ms; two watchers hear them at once, except those that are left out. From the
    tenth on everything is heard later by a gap."""
    transactions = []
    messages = [WatchMessage(watcher, 1, "n1", AT * MS, MessageKind.OPENED, 1) for watcher in (0, 1)]
    for seq in range(1, COUNT + 1):
        at_ns, revision = (AT + seq) * MS, 5000 + seq
        transactions.append(WatchedTxn(1, 0, seq, "n2", at_ns, at_ns + 1, Outcome.OK, revision))
        gone = [WatchEvent(key, None, revision) for key in keys_of(0, seq - 1) if seq > 1]
        events = (*gone, *(WatchEvent(key, f"0.{seq}", revision) for key in keys_of(0, seq)))
        heard_ns = at_ns + (gap_ms * MS if seq >= 10 else 0)
        listeners = (1,) if seq in left_out else (0, 1)
        messages += [
            WatchMessage(watcher, 1, "n1", heard_ns, MessageKind.EVENTS, events=events) for watcher in listeners
        ]
    record = good_record(trials=1)
    started: list[AnyEvent] = [WatcherStarted(at_ns=1, watcher=n, node="n1", sleeps=False) for n in (0, 1)]
    return msgspec.structs.replace(
        record,
        plan=plan("watch-recovery", trials=1),
        events=[*started, *record.events],
        transactions=transactions,
        watches=messages,
    )


def resumed(record: Record) -> Record:
    """Add a watcher that resumes on another node, and one that was too late and reread the state."""
    last = record.transactions[-1]
    state = tuple(WatchEvent(key, last.value, last.revision) for key in keys_of(0, COUNT))
    at_ns = (AT + 600) * MS
    more = [
        WatchMessage(0, 1, "n2", at_ns, MessageKind.OPENED, last.revision + 1),
        WatchMessage(2, 1, "n2", AT * MS, MessageKind.OPENED, 1),
        WatchMessage(2, 1, "n2", at_ns, MessageKind.COMPACTED, 5010),
        WatchMessage(2, 1, "n2", at_ns, MessageKind.LISTED, last.revision, state),
    ]
    return msgspec.structs.replace(record, watches=[*record.watches, *more])


def verdicts(record: Record) -> dict[str, Check]:
    return {check.name: check for check in find_scenario(record.plan.scenario).judge(Case(record))}


def test_watchers_that_receive_every_event_pass() -> None:
    found = verdicts(resumed(watched()))
    assert combine(check.verdict for check in found.values()) is Verdict.PASS, found
    assert find_scenario("watch-recovery").distributions(Case(resumed(watched())))["event_ms"]


def test_one_missed_event_fails() -> None:
    check = verdicts(resumed(watched(7)))["every-event-once"]
    assert check.verdict is Verdict.FAIL
    assert "watcher 0 at n2, revision 5007: missed" in check.findings[0]


def test_a_long_gap_between_watch_events_fails() -> None:
    check = verdicts(resumed(watched(gap_ms=6000)))["without-news"]
    assert check.verdict is Verdict.FAIL
    assert check.findings == ("trial 1: 6001 ms",)


def test_a_run_without_a_resumed_watch_is_inconclusive_and_one_with_little_traffic_is_void() -> None:
    assert verdicts(watched())["resumed"].verdict is Verdict.INCONCLUSIVE
    few = watched()
    few = msgspec.structs.replace(few, transactions=few.transactions[:5])
    assert verdicts(few)["watched-traffic"].verdict is Verdict.VOID


def leased(gone_ms: int, revisions: tuple[int, ...] = (7, 7, 7), count: int = 12) -> Record:
    """Leases of two seconds, renewed last at 1500 ms; their keys go at ``gone_ms``."""
    calls, messages = [], []
    for holder in range(count):
        for seq, (step, at_ms) in enumerate(
            [(leases.Step.GRANT, 1000), (leases.Step.PUT, 1001), (leases.Step.RENEW, 1500)]
        ):
            ttl_s = 0 if step is leases.Step.PUT else 2
            calls.append(leases.LeaseCall(1, holder, seq, step, at_ms * MS, (at_ms + 1) * MS, Outcome.OK, ttl_s=ttl_s))
        if holder < 2:
            at_ms = 1600 if holder == 0 else 3700
            calls.append(
                leases.LeaseCall(1, holder, 9, leases.Step.LOCK, at_ms * MS, at_ms * MS, Outcome.OK, token=at_ms)
            )
        events = tuple(
            WatchEvent(key, None, revision) for key, revision in zip(leases.keys_of(holder), revisions, strict=True)
        )
        messages.append(WatchMessage(0, 1, "n1", gone_ms * MS, MessageKind.EVENTS, events=events))
    record = good_record(trials=1)
    return msgspec.structs.replace(record, plan=plan("lease-expiry", trials=1), leases=calls, watches=messages)


def test_leases_that_end_in_time_pass() -> None:
    found = verdicts(leased(3600))
    assert combine(check.verdict for check in found.values()) is Verdict.PASS, found
    assert max(find_scenario("lease-expiry").distributions(Case(leased(3600)))["late_ms"]) == pytest.approx(99)


@pytest.mark.parametrize(
    ("record", "name", "verdict"),
    [
        (leased(3499), "never-early", Verdict.FAIL),
        (leased(3600, (7, 7, 8)), "keys-together", Verdict.FAIL),
        (leased(6600), "late", Verdict.FAIL),
        (leased(3600, count=9), "leases", Verdict.VOID),
    ],
    ids=["early", "one by one", "late", "few"],
)
def test_leases_that_do_not_expire_correctly_do_not_pass(record: Record, name: str, verdict: Verdict) -> None:
    assert verdicts(record)[name].verdict is verdict


def asked(*scenarios: str, target: str) -> RunRequest:
    return RunRequest(
        scenarios=scenarios,
        targets=(target,),
        preset=FULL,
        trials=None,
        seed=1,
        nodes=3,
        clients=200,
        rate_per_s=800,
        op_timeout_ms=250,
        thresholds={},
    )


def test_watch_recovery_is_refused_for_a_target_without_watches() -> None:
    with pytest.raises(ConfigError, match="cannot run on canary: the target has no watches"):
        make_plans(asked("watch-recovery", target="canary"))


def test_each_fault_in_the_sequence_hits_a_leader_and_a_follower() -> None:
    faults = {name for name, _ in watch_recovery.FAULT_SEQUENCE}
    assert set(watch_recovery.FAULT_SEQUENCE) == {(name, leader) for name in faults for leader in (True, False)}
    assert max(lease_expiry.TTLS_S) < lease_expiry.FROZEN_S


def test_watch_recovery_uses_a_lower_write_rate() -> None:
    request = asked("watch-recovery", "leader-kill", target="chainfire")
    plans, _ = make_plans(request)
    assert [(plan.rate_per_s, plan.clients) for plan in plans] == [(200, 50), (800, 200)]
    slower, _ = make_plans(msgspec.structs.replace(request, rate_per_s=100, clients=30))
    assert [(plan.rate_per_s, plan.clients) for plan in slower] == [(100, 30), (100, 30)]
