"""The watch checker on small example histories: a correct one, and one for each kind of violation."""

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


def watch_message(
    said: MessageKind, *events: WatchEvent, watcher: int = 0, revision: int = 0, at_ms: int = 0
) -> WatchMessage:
    return WatchMessage(watcher, 1, "n1", at_ms * MS, said, revision, events)


WRITTEN = [txn(1, 10), txn(2, 11), txn(3, 15)]
OPENED = watch_message(MessageKind.OPENED, revision=1)


def judge(*messages: WatchMessage, written: list[WatchedTxn] = WRITTEN) -> WatchResult:
    """Watcher 0 as given; watcher 1 hears everything as it is."""
    heard_well = [
        watch_message(MessageKind.OPENED, revision=1, watcher=1),
        watch_message(MessageKind.EVENTS, *change(1, 10), *change(2, 11), watcher=1),
        watch_message(MessageKind.EVENTS, *change(3, 15), watcher=1),
    ]
    return check_watches(written, [*messages, *heard_well])


def faults(result: WatchResult) -> list[tuple[Fault, int]]:
    return [(finding.fault, finding.revision) for finding in result.findings if finding.watcher == 0]


def test_a_complete_history_across_a_resumed_stream_gives_no_finding() -> None:
    result = judge(
        OPENED,
        watch_message(MessageKind.EVENTS, *change(1, 10)),
        watch_message(MessageKind.ENDED),
        watch_message(MessageKind.OPENED, revision=11),
        watch_message(MessageKind.EVENTS, *change(2, 11), *change(3, 15)),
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
def test_missing_duplicate_torn_and_late_revisions_are_reported(
    heard: list[tuple[WatchEvent, ...]], found: list[tuple[Fault, int]]
) -> None:
    result = faults(judge(OPENED, *(watch_message(MessageKind.EVENTS, *events) for events in heard)))
    assert found[0] in result


def test_a_partial_transaction_is_torn_even_if_all_watchers_agree() -> None:
    messages = [
        OPENED,
        watch_message(MessageKind.EVENTS, *change(1, 10)),
        watch_message(MessageKind.EVENTS, *change(2, 11)[:3]),
    ]
    result = check_watches(WRITTEN[:2], messages)
    assert faults(result) == [(Fault.TORN, 11)]
    without_deletions = [
        OPENED,
        watch_message(MessageKind.EVENTS, *change(1, 10)),
        watch_message(MessageKind.EVENTS, *change(2, 11)[2:]),
    ]
    assert faults(check_watches(WRITTEN[:2], without_deletions)) == [(Fault.TORN, 11)]


def test_events_of_refused_or_never_sent_writes_are_reported_as_invented() -> None:
    refused = [txn(1, 10), msgspec.structs.replace(txn(2, 0, Outcome.FAIL), error="no leader")]
    messages = [
        OPENED,
        watch_message(MessageKind.EVENTS, *change(1, 10)),
        watch_message(MessageKind.EVENTS, *change(2, 11)),
    ]
    assert faults(check_watches(refused, messages)) == [(Fault.INVENTED, 11)]
    stranger = watch_message(MessageKind.EVENTS, WatchEvent("lab-watch/other", "x", 12))
    assert faults(check_watches(refused[:1], [*messages[:2], stranger])) == [(Fault.INVENTED, 12)]
    unknown = [txn(1, 10), txn(2, 0, Outcome.INFO)]
    assert check_watches(unknown, messages).findings == []
    assert check_watches(unknown, messages[:2]).findings == []


def test_an_event_at_the_wrong_revision_is_reported() -> None:
    result = check_watches([txn(1, 10)], [OPENED, watch_message(MessageKind.EVENTS, *change(1, 11))])
    assert (Fault.INVENTED, 11) in faults(result)
    assert (Fault.MISSED, 10) in faults(result)


def test_a_lagging_watcher_is_reported_only_after_a_finished_run() -> None:
    messages = [OPENED, watch_message(MessageKind.EVENTS, *change(1, 10))]
    assert len(check_watches(WRITTEN, messages).behind) == 1
    assert check_watches(WRITTEN, messages, finished=False).behind == []


def test_a_relist_after_compaction_must_contain_the_missed_state() -> None:
    """Only the keys of the newest transaction are left."""

    def faults_after_relist(oldest: int, state: tuple[WatchEvent, ...]) -> list[tuple[Fault, int]]:
        return faults(
            judge(
                OPENED,
                watch_message(MessageKind.COMPACTED, revision=oldest),
                watch_message(MessageKind.LISTED, *state, revision=12),
                watch_message(MessageKind.OPENED, revision=13),
                watch_message(MessageKind.EVENTS, *change(3, 15)),
            )
        )

    assert faults_after_relist(11, change(2, 11)[2:]) == []
    assert faults_after_relist(11, ()) == [(Fault.MISSED, 11)]
    assert faults_after_relist(1, change(2, 11)[2:]) == [(Fault.FALSE_COMPACTION, 1)]


def test_the_longest_silence_may_extend_beyond_the_window() -> None:
    messages = [watch_message(MessageKind.EVENTS, at_ms=at_ms) for at_ms in (100, 190, 210, 400, 900)]
    assert longest_silence_ms(messages, 200 * MS, 300 * MS, [0]) == {0: 190}
    assert longest_silence_ms(messages, 200 * MS, 205 * MS, [0]) == {0: 20}
    assert longest_silence_ms(messages, 1000 * MS, 1500 * MS, [0, 1]) == {0: 600, 1: 500}
