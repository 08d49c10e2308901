"""Watch checks: every watcher must receive every event exactly once, in order, and in whole revisions.

Each watched transaction puts two unique keys and deletes the two keys of the same client's previous transaction. This
reveals partial revisions, and missed deletions as well as missed puts.

Events are compared with two sources. One is the clients' history: an acknowledged transaction must appear at its
revision, and a rejected one must not appear. The other is the other watchers, which must receive the same events at
each revision. Watchers resume after interruptions. A watcher whose revision was compacted reads the current state and
continues from there, and that state must account for what it missed.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from itertools import groupby, pairwise

import msgspec

from plasmacloud.verify.history import Outcome

PREFIX = "lab-watch/"


class WatchedTxn(msgspec.Struct, frozen=True, omit_defaults=True):
    """One transaction in the watched range. Times are CLOCK_MONOTONIC nanoseconds of the lab process."""

    trial: int
    client: int
    seq: int
    node: str
    invoke_ns: int
    return_ns: int
    outcome: Outcome
    revision: int = 0
    error: str = ""
    answered: bool = True

    @property
    def value(self) -> str:
        """The value that the transaction writes to both keys."""
        return f"{self.client}.{self.seq}"


def keys_of(client: int, seq: int) -> tuple[str, str]:
    """Return the keys that a transaction puts and that the client's next transaction deletes."""
    return f"{PREFIX}{client:02d}/{seq:06d}/a", f"{PREFIX}{client:02d}/{seq:06d}/b"


class WatchEvent(msgspec.Struct, frozen=True, array_like=True):
    """A put or a deletion (``value`` is None) of a key at a revision."""

    key: str
    value: str | None
    revision: int


class MessageKind(Enum):
    """The kind of a watch message.

    ``LISTED`` is the watcher's own linearizable read of all keys after ``COMPACTED``.
    """

    OPENED = "opened"
    EVENTS = "events"
    COMPACTED = "compacted"
    LISTED = "listed"
    ENDED = "ended"


class WatchMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """One message that a watcher received. Messages are recorded in the order of arrival.

    ``revision`` is the requested start revision for OPENED, the oldest remaining one for COMPACTED, and that of the
    read for LISTED. ``problem`` says why a stream ended.
    """

    watcher: int
    trial: int
    node: str
    at_ns: int
    said: MessageKind
    revision: int = 0
    events: tuple[WatchEvent, ...] = ()
    problem: str = ""


class Fault(Enum):
    """The kinds of violation in a watch stream."""

    MISSED = "missed"
    REPEATED = "repeated"
    DISORDERED = "out of order"
    TORN = "revision torn"
    INVENTED = "invented"
    DIFFERENT = "differs between watchers"
    FALSE_COMPACTION = "was sent a compaction error although its revisions were kept"


class WatchFinding(msgspec.Struct, frozen=True):
    """One violation seen by one watcher at one revision."""

    fault: Fault
    watcher: int
    revision: int
    node: str
    detail: str = ""

    def __str__(self) -> str:
        detail = f": {self.detail}" if self.detail else ""
        return f"watcher {self.watcher} at {self.node}, revision {self.revision}: {self.fault.value}{detail}"


class WatchResult(msgspec.Struct, frozen=True):
    """The result of the watch check.

    ``events`` is the total received by all watchers. ``resumed`` counts the reopened streams, and ``compacted`` those
    that hit a compaction. ``behind`` lists the watchers that never reached the last acknowledged revision.
    """

    watchers: int
    events: int
    resumed: int
    compacted: int
    findings: list[WatchFinding]
    behind: list[str]


class _WatcherLog:
    """The accumulated messages and violations of one watcher."""

    def __init__(self, watcher: int) -> None:
        self.watcher = watcher
        self.first = 0  # the first revision that it must receive
        self.last = 0  # the last revision received
        self.node = ""
        self.at: dict[int, tuple[WatchEvent, ...]] = {}
        self.read: list[tuple[int, int]] = []  # (after, up to): covered by a read of the state
        self.states: list[tuple[int, str, Mapping[str, WatchEvent]]] = []
        self.events = self.streams = self.compacted = 0
        self.findings: list[WatchFinding] = []

    def wrong(self, fault: Fault, revision: int, detail: str = "") -> None:
        self.findings.append(WatchFinding(fault, self.watcher, revision, self.node, detail))

    def take(self, message: WatchMessage) -> None:
        self.node = message.node
        match message.said:
            case MessageKind.OPENED:
                self.streams += 1
                if self.streams == 1:
                    self.first, self.last = message.revision, message.revision - 1
            case MessageKind.EVENTS:
                self._events(message.events)
            case MessageKind.COMPACTED:
                self.compacted += 1
                if message.revision <= self.last + 1:
                    self.wrong(Fault.FALSE_COMPACTION, message.revision, f"it needed {self.last + 1}")
            case MessageKind.LISTED:
                self.states.append((message.revision, message.node, {event.key: event for event in message.events}))
                self.read.append((self.last, message.revision))
                self.last = max(self.last, message.revision)
            case MessageKind.ENDED:
                pass

    def _events(self, events: Sequence[WatchEvent]) -> None:
        self.events += len(events)
        before = 0  # in this message
        for revision, group in groupby(events, lambda event: event.revision):
            found = tuple(group)
            if revision < before:
                self.wrong(Fault.DISORDERED, revision, f"after revision {before} in the same message")
            elif revision == self.last and not set(found) & set(self.at.get(revision, ())):
                self.wrong(Fault.TORN, revision, "its events came in two messages")
            elif revision <= self.last:
                self.wrong(Fault.REPEATED, revision, f"already received everything up to {self.last}")
            else:
                self.at[revision] = found
                self.last = revision
            before = max(before, revision)

    def had_to_receive(self, revision: int) -> bool:
        """Return whether the watcher had to receive this revision as events rather than by reading the state."""
        return self.first <= revision <= self.last and not any(low < revision <= high for low, high in self.read)


def check_watches(
    transactions: Iterable[WatchedTxn], messages: Iterable[WatchMessage], *, finished: bool = True
) -> WatchResult:
    """Compare the watchers' messages with the transactions. ``finished`` means that they had time to catch up."""
    written = {(txn.client, txn.seq): txn for txn in transactions}
    heard: dict[int, _WatcherLog] = {}
    for message in messages:
        heard.setdefault(message.watcher, _WatcherLog(message.watcher)).take(message)
    acknowledged = sorted((t for t in written.values() if t.outcome is Outcome.OK), key=lambda txn: txn.revision)
    newest = acknowledged[-1].revision if acknowledged else 0
    _compare_with_each_other(heard.values())
    by_revision = {txn.revision: txn for txn in acknowledged}
    for each in heard.values():
        _compare_events(each, written, by_revision)
        _compare_states(each, written)
    late = [each for each in heard.values() if finished and each.last < newest]
    return WatchResult(
        watchers=len(heard),
        events=sum(each.events for each in heard.values()),
        resumed=sum(max(0, each.streams - 1) for each in heard.values()),
        compacted=sum(each.compacted for each in heard.values()),
        findings=[finding for each in heard.values() for finding in each.findings],
        behind=[f"watcher {w.watcher} at {w.node} stopped at revision {w.last} of {newest}" for w in late],
    )


def _compare_with_each_other(heard: Iterable[_WatcherLog]) -> None:
    """Check that all watchers received the same events in the same order at each revision."""
    first: dict[int, tuple[int, tuple[WatchEvent, ...]]] = {}
    everybody = list(heard)
    for each in everybody:
        for revision, events in each.at.items():
            other, wanted = first.setdefault(revision, (each.watcher, events))
            if events != wanted:
                detail = f"{_words(events)}, but watcher {other} received {_words(wanted)}"
                each.wrong(Fault.DIFFERENT, revision, detail)
    for each in everybody:
        for revision, (other, _) in first.items():
            if revision not in each.at and each.had_to_receive(revision):
                each.wrong(Fault.MISSED, revision, f"watcher {other} received it")


def _compare_events(
    heard: _WatcherLog, written: Mapping[tuple[int, int], WatchedTxn], by_revision: Mapping[int, WatchedTxn]
) -> None:
    """Check a watcher's events against the outcomes that the clients were told."""
    reported = {finding.revision for finding in heard.findings if finding.fault is Fault.MISSED}
    for revision, acknowledged in by_revision.items():
        if revision not in heard.at and revision not in reported and heard.had_to_receive(revision):
            heard.wrong(Fault.MISSED, revision, f"acknowledged by {acknowledged.node}")
    for revision, events in heard.at.items():
        puts = [event for event in events if event.value is not None]
        txn = written.get(_author(puts[0].key)) if puts else None
        if txn is None or txn.outcome is Outcome.FAIL:
            why = f"reported as not executed ({txn.error})" if txn is not None else "no client wrote it"
            heard.wrong(Fault.INVENTED, revision, f"{_words(events)}: {why}")
            continue
        if txn.outcome is Outcome.OK and txn.revision != revision:
            heard.wrong(Fault.INVENTED, revision, f"{puts[0].key} was acknowledged at {txn.revision}")
        wanted = {(key, txn.value) for key in keys_of(txn.client, txn.seq)}
        before = written.get((txn.client, txn.seq - 1))
        gone: set[tuple[str, str | None]] = {(key, None) for key in keys_of(txn.client, txn.seq - 1)}
        found = {(event.key, event.value) for event in events}
        may_be_gone = before is not None and before.outcome is not Outcome.FAIL
        must_be_gone = before is not None and before.outcome is Outcome.OK
        right = [wanted | gone] if must_be_gone else [wanted, wanted | gone] if may_be_gone else [wanted]
        if found not in right or len(found) != len(events):
            heard.wrong(
                Fault.TORN, revision, f"received {_words(events)}, but the transaction changed more or other keys"
            )


def _compare_states(heard: _WatcherLog, written: Mapping[tuple[int, int], WatchedTxn]) -> None:
    """Check that each state read after a compaction contains everything that existed at its revision."""
    for revision, node, state in heard.states:
        for event in state.values():
            txn = written.get(_author(event.key))
            if txn is None or txn.outcome is Outcome.FAIL or event.value != txn.value:
                heard.wrong(Fault.INVENTED, event.revision, f"read at {node}: {event.key} = {event.value}")
        for txn in written.values():
            if txn.outcome is not Outcome.OK or txn.revision > revision:
                continue
            following = written.get((txn.client, txn.seq + 1))
            stays = following is None or following.outcome is Outcome.FAIL or following.revision > revision
            if stays and any(key not in state for key in keys_of(txn.client, txn.seq)):
                heard.wrong(Fault.MISSED, txn.revision, f"not in the state that was read at {node}")


def _author(key: str) -> tuple[int, int]:
    """Return the client and sequence number of the transaction that puts a key, or (-1, -1) for a foreign key."""
    parts = key.removeprefix(PREFIX).split("/")
    if not key.startswith(PREFIX) or len(parts) != 3 or not (parts[0].isdigit() and parts[1].isdigit()):
        return -1, -1
    return int(parts[0]), int(parts[1])


def _words(events: Iterable[WatchEvent]) -> str:
    return ", ".join(f"{event.key} {'deleted' if event.value is None else event.value}" for event in events)


def longest_silence_ms(
    messages: Iterable[WatchMessage], begin_ns: int, end_ns: int, watchers: Iterable[int]
) -> dict[int, float]:
    """Return each watcher's longest gap between events that overlaps a time window.

    If a watcher received no further event, its gap lasts until the end of the window.
    """
    times: dict[int, list[int]] = defaultdict(list)
    for message in messages:
        if message.said in (MessageKind.EVENTS, MessageKind.LISTED):
            times[message.watcher].append(message.at_ns)
    found = {}
    for watcher in watchers:
        moments = [each for each in times[watcher] if each <= begin_ns][-1:] or [begin_ns]
        later = [each for each in times[watcher] if each > begin_ns]
        inside = [each for each in later if each < end_ns]
        moments += [*inside, *(later[len(inside) : len(inside) + 1] or [max(end_ns, moments[-1])])]
        found[watcher] = max(two - one for one, two in pairwise(moments)) / 1e6
    return found
