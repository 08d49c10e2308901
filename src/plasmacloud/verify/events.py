"""The lab's own events, which form the timeline against which all other observations are checked.

Each kind of event is a struct, named by the ``event`` field of its JSON line. Times are CLOCK_MONOTONIC nanoseconds of
the lab process. ``trial`` is 0 outside any trial.
"""

from typing import Literal

import msgspec


class Event(msgspec.Struct, frozen=True, tag_field="event", kw_only=True):
    """Base class of all events."""

    at_ns: int
    trial: int = 0


class NodeStarted(Event, frozen=True, tag="node-started"):
    """A server process was started."""

    node: str
    pid: int
    incarnation: int


class LeaderSeen(Event, frozen=True, tag="leader-seen"):
    """All running nodes agreed on a leader and its term."""

    node: str
    member: int
    term: int


class TrialBegan(Event, frozen=True, tag="trial-began"):
    """A trial began with a stable leader and all nodes caught up. Later traffic counts towards this trial."""

    leader: str
    leader_member: int
    term: int


class FaultInjected(Event, frozen=True, tag="fault-injected"):
    """A fault is being applied to ``nodes``. The timestamp is taken immediately before."""

    fault: str
    nodes: tuple[str, ...]


class FaultProof(Event, frozen=True, tag="fault-proof"):
    """The evidence of whether a fault took effect."""

    fault: str
    landed: bool
    evidence: str


class ProcessEnded(Event, frozen=True, tag="process-ended"):
    """A server process was reaped. A negative ``status`` is the signal that ended it."""

    node: str
    pid: int
    status: int


class UnsyncedDropped(Event, frozen=True, tag="unsynced-dropped"):
    """A simulated power cut rolled ``files`` files of a node back to their last sync, dropping ``dropped_bytes``.

    ``untracked`` lists the files that were skipped, each with the reason. If ``problem`` is set, it says why all files
    were skipped, so that the fault only killed processes. ``gap`` gives the cause and the remedy if the lab tried to
    track the node's data and could not. Evidence of 0.3.0 and earlier never has it, and so keeps its verdict.
    ``rolled_back`` names the files that lost writes.
    """

    node: str
    dropped_bytes: int
    files: int
    untracked: tuple[str, ...] = ()
    problem: str = ""
    gap: str = ""
    rolled_back: tuple[str, ...] = ()


class ServiceResumed(Event, frozen=True, tag="service-resumed"):
    """A write sent after the fault was acknowledged. If ``ok`` is false, none was acknowledged by the deadline."""

    ok: bool
    waited_ms: float


class WindowClosed(Event, frozen=True, tag="window-closed"):
    """The window in which outages are attributed to the fault has ended."""


class NodeRestarted(Event, frozen=True, tag="node-restarted"):
    """A node was restarted as a new process after a fault."""

    node: str
    old_pid: int
    new_pid: int


class NodeThawed(Event, frozen=True, tag="node-thawed"):
    """A frozen process is being resumed. The timestamp is taken immediately before.

    The states are those of all its threads, read from /proc just before and just after.
    """

    node: str
    pid: int
    frozen_ms: float
    states_before: str
    states_after: str


class MembershipChanged(Event, frozen=True, tag="membership-changed"):
    """A membership change that the lab requested was confirmed by a linearizable member list."""

    change: Literal["added", "promoted", "removed"]
    node: str
    member: int
    took_ms: float
    learner: bool = False


class RemovedEnded(Event, frozen=True, tag="removed-ended"):
    """The process of a member that was removed while running has ended.

    ``status`` is its exit status, or None if it kept running until the lab stopped it.
    """

    node: str
    pid: int
    status: int | None


class Recovered(Event, frozen=True, tag="recovered"):
    """A surviving node serves alone after a loss of quorum.

    ``revision`` comes from a linearizable read before any new write; writes acknowledged at a higher revision may be
    missing. ``told`` is the output of the recovery.
    """

    node: str
    command: str
    revision: int
    began_ns: int
    told: str = ""


class VersionSeen(Event, frozen=True, tag="version-seen"):
    """A node reported a change of its release or of the cluster version."""

    node: str
    program: str
    cluster_version: int


class LeaseTried(Event, frozen=True, tag="lease-tried"):
    """A node was tested with a short lease and an attached key. Only evidence up to release 0.7.0 has this event.

    ``problem`` says what failed, and is empty if the key was deleted when the lease ended.
    """

    node: str
    took_ms: float
    problem: str = ""


class Compacted(Event, frozen=True, tag="compacted"):
    """The history was compacted. ``revision`` is the oldest remaining revision."""

    revision: int


class WatcherStarted(Event, frozen=True, tag="watcher-started"):
    """A client started watching.

    With ``sleeps``, it deliberately stays disconnected until its revision is compacted.
    """

    watcher: int
    node: str
    sleeps: bool


class CaughtUp(Event, frozen=True, tag="caught-up"):
    """Every running node has applied at least ``revision``. If ``ok`` is false, some missed the deadline."""

    ok: bool
    revision: int
    waited_ms: float
    behind: tuple[str, ...] = ()


class CutEnded(Event, frozen=True, tag="cut-ended"):
    """A network partition between a node and others was healed."""

    node: str
    fault: str
    lasted_ms: float


class MemoryUsed(Event, frozen=True, tag="memory-used"):
    """The resident memory of a node's processes was measured."""

    node: str
    resident_kib: int


class HoldBegan(Event, frozen=True, tag="hold-began"):
    """A period began in which nothing may change."""


class HoldEnded(Event, frozen=True, tag="hold-ended"):
    """The period in which nothing may change has ended."""


class LoopStall(Event, frozen=True, tag="loop-stall"):
    """The lab's own event loop stalled, which limits the accuracy of its measurements at that time."""

    late_ms: float


class UnexpectedExit(Event, frozen=True, tag="unexpected-exit"):
    """A server exited unexpectedly. ``words`` is its last output."""

    node: str
    pid: int
    status: int
    words: str = ""


class Stopped(Event, frozen=True, tag="stopped"):
    """The scenario stopped early.

    ``cause`` says whether the target failed to reach a required state, the user interrupted, or the lab itself failed.
    """

    cause: Literal["target", "user", "lab"]
    reason: str


class Observed(Event, frozen=True, tag="observed"):
    """A scenario-specific observation. ``what`` names the check that it counts towards."""

    what: str
    ok: bool
    text: str


class Note(Event, frozen=True, tag="note"):
    """A free-text note for readers of the evidence."""

    text: str


AnyEvent = (
    NodeStarted
    | LeaderSeen
    | TrialBegan
    | FaultInjected
    | FaultProof
    | ProcessEnded
    | UnsyncedDropped
    | ServiceResumed
    | WindowClosed
    | NodeRestarted
    | NodeThawed
    | MembershipChanged
    | RemovedEnded
    | Recovered
    | VersionSeen
    | LeaseTried
    | Compacted
    | WatcherStarted
    | CaughtUp
    | CutEnded
    | MemoryUsed
    | HoldBegan
    | HoldEnded
    | LoopStall
    | UnexpectedExit
    | Stopped
    | Observed
    | Note
)
