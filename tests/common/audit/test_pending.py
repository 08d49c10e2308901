"""Pending audit events are bounded under any rate of refusals, and omitted events are counted."""

from collections.abc import Callable

from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.pending import BUDGET, GATHER_S, LATELY_S, MOST, REFILL_S, Pending

NOW_S = 1_800_000_000.0
DAY_S = 24 * 3600


def refusal(address: str, at_s: float = NOW_S, who: str = "") -> Event:
    return Event(at_s=at_s, service="vm", who=who, what="vm.read", outcome=AuditOutcome.REFUSED, address=address)


def change(number: int) -> Event:
    return Event(at_s=NOW_S, service="vm", who="ann", what=f"vm.put default/{number}", outcome=AuditOutcome.DONE)


def test_changes_are_due_immediately_and_equal_refusals_are_aggregated() -> None:
    pending = Pending("vm")
    assert pending.due_in(NOW_S) is None
    pending.add_refusal(refusal("10.0.0.1"))
    pending.add_refusal(refusal("10.0.0.1"))
    assert pending.due_in(NOW_S) == GATHER_S
    pending.add_change(change(1))
    assert pending.due_in(NOW_S) == 0
    assert [event.what for event in pending.take(NOW_S)] == ["vm.put default/1"]
    assert [(event.what, event.times) for event in pending.take(NOW_S + GATHER_S)] == [("vm.read", 2)]
    assert pending.due_in(NOW_S) is None


def written_in_a_day(refused: Callable[[int], list[Event]]) -> list[list[Event]]:
    """Return the batches written in a day in which ``refused`` supplies each second's refusals."""
    pending, written = Pending("vm"), []
    for second in range(DAY_S):
        for event in refused(second):
            pending.add_refusal(event)
        if pending.due_in(NOW_S + second) == 0:
            written.append(pending.take(NOW_S + second))
    return [*written, pending.take(NOW_S + DAY_S, at_last=True)]


def test_a_repeated_refusal_is_logged_once_per_ten_minutes() -> None:
    written = written_in_a_day(lambda second: [refusal("10.0.0.1", NOW_S + second)])
    assert sum(event.times for batch in written for event in batch) == DAY_S
    assert len([event for batch in written for event in batch]) <= DAY_S / LATELY_S + 2


def test_a_flood_of_refusals_is_rate_limited_and_counted_without_hiding_a_known_user() -> None:
    def refused(second: int) -> list[Event]:
        strangers = [refusal(f"{second}.{caller}", NOW_S + second) for caller in range(3)]
        return [*strangers, *([refusal("10.0.0.1", NOW_S + second, who="bob")] if second == DAY_S // 2 else [])]

    written = written_in_a_day(refused)
    entries = [event for batch in written for event in batch]
    assert sum(event.times for event in entries) == 3 * DAY_S + 1
    assert [event.times for event in entries if event.who == "bob"] == [1]
    assert len(entries) <= BUDGET + 2 * DAY_S / REFILL_S + 3
    assert len(written) <= BUDGET + 2 * DAY_S / REFILL_S + 3


def test_pending_events_are_bounded_while_the_store_is_unavailable() -> None:
    pending = Pending("vm")
    for number in range(MOST + 7):
        pending.add_change(change(number))
    pending.add_refusal(refusal("10.0.0.1"))
    assert len(pending) == MOST
    *listed, refused, dropped = sorted(
        pending.take(NOW_S, at_last=True), key=lambda event: event.what == "events omitted by the rate limit"
    )
    assert len(listed) == MOST
    assert {(event.outcome, event.times) for event in (refused, dropped)} == {
        (AuditOutcome.DONE, 7),
        (AuditOutcome.REFUSED, 1),
    }
    assert pending.due_in(NOW_S) is None
