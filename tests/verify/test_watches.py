"""Watchers judged by histories written by hand: one that is right, and each way of being wrong."""

import msgspec
import pytest

from plasmacloud.verify.history import Outcome
from plasmacloud.verify.watches import (
    Fault,
    MessageKind,
    WatchedTxn,
    WatchEvent,
    WatchMessage,
    WatchResult,
    check_watches,
    keys_of,
    longest_silence_ms,
)

MS = 1_000_000


def txn(seq: int, revision: int, outcome: Outcome = Outcome.OK) -> WatchedTxn:
    return WatchedTxn(1, 0, seq, "n1", revision * MS, revision * MS + 1, outcome, revision)


def change(seq: int, revision: int) -> tuple[WatchEvent, ...]:
    """The events of a transaction of client 0."""
    gone = [WatchEvent(key, None, revision) for key in keys_of(0, seq - 1) if seq > 1]
    return (*gone, *(WatchEvent(key, f"0.{seq}", revision) for key in keys_of(0, seq)))


def says(said: MessageKind, *events: WatchEvent, watcher: int = 0, revision: int = 0, at_ms: int = 0) -> WatchMessage:
    return WatchMessage(watcher, 1, "n1", at_ms * MS, said, revision, events)


WRITTEN = [txn(1, 10), txn(2, 11), txn(3, 15)]
OPENED = says(MessageKind.OPENED, revision=1)


def judge(*messages: WatchMessage, written: list[WatchedTxn] = WRITTEN) -> WatchResult:
    """Watcher 0 as given; watcher 1 hears everything as it is."""
    heard_well = [
        says(MessageKind.OPENED, revision=1, watcher=1),
        says(MessageKind.EVENTS, *change(1, 10), *change(2, 11), watcher=1),
        says(MessageKind.EVENTS, *change(3, 15), watcher=1),
    ]
    return check_watches(written, [*messages, *heard_well])


def faults(result: WatchResult) -> list[tuple[Fault, int]]:
    return [(finding.fault, finding.revision) for finding in result.findings if finding.watcher == 0]


def test_hearing_everything_across_two_streams_is_right() -> None:
    result = judge(
        OPENED,
        says(MessageKind.EVENTS, *change(1, 10)),
        says(MessageKind.ENDED),
        says(MessageKind.OPENED, revision=11),
        says(MessageKind.EVENTS, *change(2, 11), *change(3, 15)),
    )
    assert (result.findings, result.behind) == ([], [])
    assert (result.watchers, result.resumed, result.compacted) == (2, 1, 0)


@pytest.mark.parametrize(
    ("heard", "found"),
    [
        ([change(1, 10), change(3, 15)], [(Fault.MISSED, 11)]),
        ([change(1, 10), change(1, 10), change(2, 11), change(3, 15)], [(Fault.REPEATED, 10)]),
        ([change(1, 10), change(2, 11)[:2], change(2, 11)[2:], change(3, 15)], [(Fault.TORN, 11)] * 1),
        ([change(2, 11) + change(1, 10), change(3, 15)], [(Fault.DISORDERED, 10)]),
    ],
    ids=["missed", "repeated", "torn", "disordered"],
)
def test_a_revision_that_is_missing_or_comes_twice_or_torn_or_too_late(
    heard: list[tuple[WatchEvent, ...]], found: list[tuple[Fault, int]]
) -> None:
    result = faults(judge(OPENED, *(says(MessageKind.EVENTS, *events) for events in heard)))
    assert found[0] in result


def test_half_a_transaction_is_torn_even_if_everybody_hears_the_same_half() -> None:
    messages = [OPENED, says(MessageKind.EVENTS, *change(1, 10)), says(MessageKind.EVENTS, *change(2, 11)[:3])]
    result = check_watches(WRITTEN[:2], messages)
    assert faults(result) == [(Fault.TORN, 11)]
    without_deletions = [OPENED, says(MessageKind.EVENTS, *change(1, 10)), says(MessageKind.EVENTS, *change(2, 11)[2:])]
    assert faults(check_watches(WRITTEN[:2], without_deletions)) == [(Fault.TORN, 11)]


def test_what_was_refused_or_never_written_must_not_be_heard() -> None:
    refused = [txn(1, 10), msgspec.structs.replace(txn(2, 0, Outcome.FAIL), error="no leader")]
    messages = [OPENED, says(MessageKind.EVENTS, *change(1, 10)), says(MessageKind.EVENTS, *change(2, 11))]
    assert faults(check_watches(refused, messages)) == [(Fault.INVENTED, 11)]
    stranger = says(MessageKind.EVENTS, WatchEvent("lab-watch/other", "x", 12))
    assert faults(check_watches(refused[:1], [*messages[:2], stranger])) == [(Fault.INVENTED, 12)]
    unknown = [txn(1, 10), txn(2, 0, Outcome.INFO)]
    assert check_watches(unknown, messages).findings == []
    assert check_watches(unknown, messages[:2]).findings == []


def test_an_event_at_another_revision_than_was_acknowledged() -> None:
    result = check_watches([txn(1, 10)], [OPENED, says(MessageKind.EVENTS, *change(1, 11))])
    assert (Fault.INVENTED, 11) in faults(result)
    assert (Fault.MISSED, 10) in faults(result)


def test_who_never_gets_to_the_end_is_behind_unless_it_had_no_time() -> None:
    messages = [OPENED, says(MessageKind.EVENTS, *change(1, 10))]
    assert len(check_watches(WRITTEN, messages).behind) == 1
    assert check_watches(WRITTEN, messages, finished=False).behind == []


def test_a_compacted_past_is_made_up_for_by_reading_the_state() -> None:
    """Only the keys of the newest transaction are left."""

    def course(oldest: int, state: tuple[WatchEvent, ...]) -> list[tuple[Fault, int]]:
        return faults(
            judge(
                OPENED,
                says(MessageKind.COMPACTED, revision=oldest),
                says(MessageKind.LISTED, *state, revision=12),
                says(MessageKind.OPENED, revision=13),
                says(MessageKind.EVENTS, *change(3, 15)),
            )
        )

    assert course(11, change(2, 11)[2:]) == []
    assert course(11, ()) == [(Fault.MISSED, 11)]
    assert course(1, change(2, 11)[2:]) == [(Fault.FALSE_COMPACTION, 1)]


def test_the_longest_time_without_news_begins_before_the_window_and_ends_behind_it() -> None:
    messages = [says(MessageKind.EVENTS, at_ms=at_ms) for at_ms in (100, 190, 210, 400, 900)]
    assert longest_silence_ms(messages, 200 * MS, 300 * MS, [0]) == {0: 190}
    assert longest_silence_ms(messages, 200 * MS, 205 * MS, [0]) == {0: 20}
    assert longest_silence_ms(messages, 1000 * MS, 1500 * MS, [0, 1]) == {0: 600, 1: 500}
