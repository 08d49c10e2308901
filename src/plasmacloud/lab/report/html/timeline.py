"""The timeline derived from events and status responses: fault windows, process states and leader terms. No I/O.

Times are CLOCK_MONOTONIC nanoseconds. Events of unknown kinds still appear in the event list, with their raw fields.
"""

import contextlib
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from plasmacloud.lab.report.html.source import Attempt, Sample, TimelineEvent, View
from plasmacloud.sandbox.disks.power_cuts import describe as describe_dropped
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.verify.availability import Gap, longest_gap

_CLOSING = ("window-closed", "service-resumed", "caught-up")
_ENDING = ("process-ended", "removed-ended", "unexpected-exit")
CUT = "cut off"
_TALK = ("loop-stall", "leader-seen", "node-started")
"""Frequent events that are shown elsewhere, and are therefore normally omitted from the event list."""


class Window(msgspec.Struct, frozen=True):
    """A shaded interval: from a fault until recovery, or a hold period in which nothing may change."""

    begin_ns: int
    end_ns: int
    trial: int
    label: str
    fault: bool = True


class Span(msgspec.Struct, frozen=True):
    """An interval in which a process was in one ``state``: running, frozen or cut off."""

    begin_ns: int
    end_ns: int
    state: str


class LeaderSpan(msgspec.Struct, frozen=True):
    """An interval in which the nodes reported one leader and term. ``leader`` is the node's name, if known."""

    begin_ns: int
    end_ns: int
    leader: str
    term: int


class TrialSpan(msgspec.Struct, frozen=True):
    """One trial, with the time of its first fault and the range of the time axis that shows it."""

    number: int
    label: str
    fault_ns: int
    begin_ns: int
    end_ns: int
    gap: Gap | None
    moments: list[TimelineEvent]


def describe_fault(moment: TimelineEvent) -> str:
    """Return a short label such as ``kill n2``."""
    name = str(moment.facts.get("fault", "fault"))
    nodes = moment.nodes
    return f"{name} {', '.join(nodes[:3])}{' …' if len(nodes) > 3 else ''}" if nodes else name


def windows(view: View) -> list[Window]:
    """Return the fault windows and the hold periods."""
    end_ns = view.span_ns[1]
    found: list[Window] = []
    hold: TimelineEvent | None = None
    for index, moment in enumerate(view.moments):
        if moment.kind == "fault-injected":
            later = view.moments[index + 1 :]
            closing = next((m for kind in _CLOSING for m in later if m.kind == kind and m.trial == moment.trial), None)
            found.append(
                Window(moment.at_ns, closing.at_ns if closing else end_ns, moment.trial, describe_fault(moment))
            )
        elif moment.kind == "hold-began":
            hold = moment
        elif moment.kind == "hold-ended" and hold is not None:
            found.append(Window(hold.at_ns, moment.at_ns, moment.trial, "nothing may change", fault=False))
            hold = None
    return found


def process_spans(view: View) -> dict[str, list[Span]]:
    """Return, for each node, the intervals in which it was running, frozen or partitioned."""
    end_ns = view.span_ns[1]
    spans: dict[str, list[Span]] = {}
    since: dict[str, int] = {}
    for moment in view.moments:
        node = moment.facts.get("node")
        if not isinstance(node, str):
            continue
        if moment.kind in ("node-started", "node-restarted"):
            spans.setdefault(node, [])
            since.setdefault(node, moment.at_ns)
        elif moment.kind in _ENDING and node in since:
            spans[node].append(Span(since.pop(node), moment.at_ns, "running"))
        elif moment.kind == "node-thawed":
            frozen_ns = int(float(moment.facts.get("frozen_ms", 0)) * 1e6)
            spans.setdefault(node, []).append(Span(moment.at_ns - frozen_ns, moment.at_ns, "frozen"))
        elif moment.kind == "cut-ended":
            lasted_ns = int(float(moment.facts.get("lasted_ms", 0)) * 1e6)
            spans.setdefault(node, []).append(Span(moment.at_ns - lasted_ns, moment.at_ns, CUT))
    for node, begin_ns in since.items():
        spans[node].append(Span(begin_ns, end_ns, "running"))
    return {node: sorted(spans[node], key=lambda span: (span.begin_ns, span.state)) for node in sorted(spans)}


def leader_spans(samples: Sequence[Sample]) -> list[LeaderSpan]:
    """Return the leader over time, as last reported by the node with the highest term. Omit leaderless periods."""
    names = {sample.member: sample.node for sample in samples if sample.member}
    latest: dict[str, Sample] = {}
    changes: list[tuple[int, int, int]] = []
    for sample in samples:
        if sample.error:
            latest.pop(sample.node, None)
        else:
            latest[sample.node] = sample
        best = max(latest.values(), key=lambda s: (s.term, s.leader != 0, s.at_ns), default=None)
        leader, term = (best.leader, best.term) if best else (0, 0)
        if not changes or changes[-1][1:] != (leader, term):
            changes.append((sample.at_ns, leader, term))
    if samples:
        changes.append((samples[-1].at_ns, 0, 0))
    return [
        LeaderSpan(begin, end, names.get(leader, f"{leader:x}"), term)
        for (begin, leader, term), (end, *_) in pairwise(changes)
        if leader and end > begin
    ]


def acknowledged_ns(attempts: Sequence[Attempt]) -> list[int]:
    """Return the acknowledgement times of all writes in ascending order."""
    return sorted(a.return_ns for a in attempts if a.outcome == "ok" and a.kind == "write")


def rounds(view: View) -> list[TrialSpan]:
    """Return all trials in which a fault was injected, in order."""
    by_trial: dict[int, list[TimelineEvent]] = {}
    for moment in view.moments:
        if moment.trial:
            by_trial.setdefault(moment.trial, []).append(moment)
    ack_ns = acknowledged_ns(view.attempts)
    found = []
    for number, moments in sorted(by_trial.items()):
        faults = [moment for moment in moments if moment.kind == "fault-injected"]
        if not faults:
            continue
        begin_ns = faults[0].at_ns
        closed = [m.at_ns for m in moments if m.kind == "window-closed"]
        last_ns = max(m.at_ns for m in moments)
        gap = longest_gap(ack_ns, begin_ns, max(begin_ns, closed[-1] if closed else last_ns)) if ack_ns else None
        end_ns = max(last_ns, gap.end_ns if gap else 0, begin_ns + 10_000_000)
        margin_ns = (end_ns - begin_ns) // 12
        label = describe_fault(faults[0]) + (f" and {len(faults) - 1} more" if len(faults) > 1 else "")
        found.append(TrialSpan(number, label, begin_ns, begin_ns - margin_ns, end_ns + margin_ns // 2, gap, moments))
    return found


def notable_events(moments: Sequence[TimelineEvent]) -> list[TimelineEvent]:
    """Return the events to list, omitting those that are already shown elsewhere."""
    started_again = {m.facts.get("new_pid") for m in moments if m.kind == "node-restarted"}
    return [
        moment
        for moment in moments
        if moment.kind not in _TALK or (moment.kind == "node-started" and moment.facts.get("pid") not in started_again)
    ]


_SAYS = {
    "node-started": "{node} started (process {pid})",
    "leader-seen": "all nodes report {node} as leader, term {term}",
    "trial-began": "trial begins; {leader} leads, term {term}",
    "process-ended": "{node} (process {pid}) ended, {status}",
    "window-closed": "the fault's window closes",
    "node-restarted": "{node} restarted (process {old_pid} → {new_pid})",
    "node-thawed": "{node} resumed after {frozen_ms:.0f} ms frozen",
    "cut-ended": "{node} is connected again: {fault} lasted {lasted_ms:.0f} ms",
    "memory-used": "{node} has {resident_kib:,} KiB in memory",
    "hold-began": "hold period begins: nothing may change",
    "hold-ended": "hold period ends",
    "loop-stall": "the lab's event loop stalled for {late_ms:.0f} ms",
    "unexpected-exit": "{node} (process {pid}) exited unexpectedly, {status}",
    "stopped": "stopped by the {cause}: {reason}",
    "note": "{text}",
    "membership-changed": "{node} {change} after {took_ms:.0f} ms",
    "recovered": "{node} serves alone from revision {revision}",
}
_SIGNALS = {-1: "SIGHUP", -2: "SIGINT", -6: "SIGABRT", -9: "SIGKILL", -11: "SIGSEGV", -15: "SIGTERM"}


def describe(moment: TimelineEvent) -> str:
    """Describe an event in one line. An event of an unknown kind is shown with its raw fields."""
    facts = dict(moment.facts)
    status = facts.get("status")
    if isinstance(status, int):
        facts["status"] = f"by {_SIGNALS.get(status, f'signal {-status}')}" if status < 0 else f"with status {status}"
    match moment.kind:
        case "fault-injected":
            return describe_fault(moment)
        case "fault-proof":
            return f"{'landed' if facts.get('landed') else 'NOT proven'}: {facts.get('evidence', '')}"
        case "service-resumed":
            waited = float(facts.get("waited_ms", 0))
            return (
                f"a write sent after the fault was acknowledged, {waited:.1f} ms after it"
                if facts.get("ok")
                else (f"no write was acknowledged within {waited:.0f} ms")
            )
        case "caught-up":
            waited = float(facts.get("waited_ms", 0))
            who = ", ".join(map(str, facts.get("behind") or ()))
            return (
                f"all nodes caught up {waited:.0f} ms later"
                if facts.get("ok")
                else (f"behind after {waited:.0f} ms: {who}")
            )
        case "unsynced-dropped":
            with contextlib.suppress(msgspec.ValidationError):
                return f"{facts.get('node')}: {describe_dropped(msgspec.convert(facts, Dropped))}"
        case "leader-seen" if facts.get("term") == 0:  # a service without terms, which may have no leader
            return f"{facts['node']} leads" if facts.get("node") else "every node is ready"
        case "trial-began" if facts.get("term") == 0:
            return f"trial begins; {facts['leader']} leads" if facts.get("leader") else "trial begins"
        case kind if kind in _SAYS:
            try:
                return _SAYS[kind].format_map(facts)
            except (KeyError, ValueError, TypeError):
                pass
        case _:
            pass
    return " ".join([moment.kind, *(f"{name}={value}" for name, value in facts.items())])
