"""Write availability: how long no client could write.

The recovery time (RTO) of a fault is the longest gap between acknowledged writes that overlaps the fault's window. It
runs from the last acknowledgement before the outage to the first one after it, across all clients, so it includes
everything that a user waits for. Status responses of the surviving nodes split it into three phases:

- detect: until a survivor stops following the dead leader (it reports no leader, another leader or a higher term);
- elect: from then until a survivor reports a new leader;
- serve: from then until the first acknowledged write.

The resolution of the phases is the status polling interval. The resolution of the RTO is the interval between writes.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

import msgspec

from plasmacloud.verify.history import Op, acknowledged
from plasmacloud.verify.observations import StatusSample

NS_PER_MS = 1e6


class Gap(msgspec.Struct, frozen=True):
    """A period without an acknowledged write. If ``open``, the history ended first, so the length is a lower bound."""

    begin_ns: int
    end_ns: int
    open: bool = False

    @property
    def length_ms(self) -> float:
        return (self.end_ns - self.begin_ns) / NS_PER_MS


def acknowledgement_times(history: Iterable[Op]) -> list[int]:
    """Return the acknowledgement times of all writes in ascending order."""
    return sorted(op.return_ns for op in acknowledged(history))


def longest_gap(ack_ns: Sequence[int], begin_ns: int, end_ns: int) -> Gap:
    """Return the longest gap between consecutive acknowledgements that overlaps [begin_ns, end_ns].

    ``ack_ns`` is ascending and covers the whole history. A gap before the first acknowledgement starts at ``begin_ns``.
    A gap after the last one is open and ends at ``end_ns``.
    """
    assert begin_ns <= end_ns
    # The last acknowledgement at or before the window opens, and the first at or after it closes, bound the search.
    first = max(0, bisect_right(ack_ns, begin_ns) - 1)
    last = bisect_left(ack_ns, end_ns)
    points = list(ack_ns[first : last + 1])
    if not points or points[0] > begin_ns:
        points.insert(0, begin_ns)
    gaps = [Gap(left, right) for left, right in pairwise(points) if right > begin_ns and left < end_ns]
    if points[-1] < end_ns:
        gaps.append(Gap(points[-1], end_ns, open=True))
    if not gaps:
        return Gap(begin_ns, begin_ns)
    return max(gaps, key=lambda gap: gap.length_ms)


class Split(msgspec.Struct, frozen=True):
    """The phases of an outage in milliseconds. A phase is None if no status response showed it."""

    detect_ms: float | None
    elect_ms: float | None
    serve_ms: float | None


def split_outage(
    fault_ns: int, gap: Gap, old_leader: int, old_term: int, statuses: Iterable[StatusSample], survivors: set[str]
) -> Split:
    """Split the outage ``gap`` into phases, after a fault on ``old_leader`` (a member ID) in ``old_term``.

    The phases add up to at most the gap. Times outside it are clamped, because writes can still be acknowledged for a
    while after the fault, and again before polling sees the new leader.

    A gap that began after the loss of the leader was detected has another cause and is not split.
    """
    detected: int | None = None
    elected: int | None = None
    for sample in sorted(statuses, key=lambda sample: sample.at_ns):
        if sample.sent_ns < fault_ns or not sample.answered or sample.node not in survivors:
            continue
        moved_on = sample.leader != old_leader or sample.term > old_term
        if moved_on and detected is None:
            detected = sample.at_ns
        if moved_on and sample.leader not in (0, old_leader):
            elected = sample.at_ns
            break
    end = gap.end_ns
    if detected is None or gap.begin_ns > detected:
        return Split(None, None, None)
    detected = min(detected, end)
    detect_ms = (detected - max(fault_ns, gap.begin_ns)) / NS_PER_MS
    if elected is None:
        return Split(detect_ms, None, None)
    elected = min(elected, end)
    return Split(detect_ms, (elected - detected) / NS_PER_MS, (end - elected) / NS_PER_MS)


def cadence_ms(ack_ns: Sequence[int], begin_ns: int, end_ns: int) -> float | None:
    """Return the longest gap in undisturbed traffic, which is the measurement's resolution, or None if idle."""
    inside = ack_ns[bisect_left(ack_ns, begin_ns) : bisect_right(ack_ns, end_ns)]
    if len(inside) < 2:
        return None
    return max(right - left for left, right in pairwise(inside)) / NS_PER_MS


class TrafficGate(msgspec.Struct, frozen=True):
    """The number of acknowledged writes in a window, and the minimum for a valid experiment."""

    acknowledged: int
    required: int

    @property
    def passed(self) -> bool:
        return self.acknowledged >= self.required


def traffic(ack_ns: Sequence[int], begin_ns: int, end_ns: int, required: int) -> TrafficGate:
    """Count acknowledgements within [begin_ns, end_ns]."""
    return TrafficGate(bisect_right(ack_ns, end_ns) - bisect_left(ack_ns, begin_ns), required)
