"""The leader's automatic membership changes: promote learners, remove stale ones, and report dead members.

This module is pure: `decide` is called periodically with the leader's view and the time, and returns the actions to
take. It errs toward doing nothing, because a late decision costs a moment and a wrong one costs availability:

- At most one change is in flight, and none while the configuration is joint or an earlier change is unapplied.
- A learner is promoted after several consecutive *rounds* (Raft thesis, section 4.2.1). A round replicates everything
  the leader had when it began, and counts only if it finishes within an election timeout. A learner that keeps up with
  the load passes; one that always trails does not, however small its lag.
- No member is removed unless the remaining voters have a working quorum without it.
- Time in which this process was paused or did not call `decide` counts against no member: the policy's clock advances
  by at most `MAX_STEP_S` per call, and tracking restarts with every term.
"""

from enum import Enum
from typing import NamedTuple

import msgspec

from plasmacloud.base.units import format_duration
from plasmacloud.chainfire.membership.view import MemberRole, MembershipView, MemberView, quorum_works

MAX_STEP_S = 1.0
_RATE_SMOOTHING = 0.3


class DeadPolicy(Enum):
    """What to do with a member that has been silent for too long."""

    REPORT = "report"
    REMOVE = "remove"


class PolicyConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the membership policy, with times in seconds.

    ``round_s`` is the election timeout. A learner is removed after ``learner_deadline_s`` if it never received
    anything, or after ``learner_stall_s`` without progress if it awaits promotion. A member is dead after
    ``dead_after_s`` of silence. ``retry_s`` is the minimum time between two changes for the same member.
    """

    auto_promote: bool = True
    rounds: int = 3
    round_s: float = 0.3
    learner_deadline_s: float = 600.0
    learner_stall_s: float = 1800.0
    dead_after_s: float = 300.0
    dead_policy: DeadPolicy = DeadPolicy.REPORT
    change_timeout_s: float = 15.0
    retry_s: float = 5.0


class Promote(NamedTuple):
    """A decision to promote a learner that has caught up."""

    member_id: int


class RemoveStaleLearner(NamedTuple):
    """A decision to remove a learner that never connected or has stalled."""

    member_id: int
    why: str


class RemoveDead(NamedTuple):
    """A decision to remove a dead member that the quorum does not need."""

    member_id: int
    silent_s: float


class ReportDead(NamedTuple):
    """A decision to report a dead member, made once per outage."""

    member_id: int
    silent_s: float


class ReportBack(NamedTuple):
    """A decision to report that a dead member is responding again."""

    member_id: int


Change = Promote | RemoveStaleLearner | RemoveDead
Decision = Change | ReportDead | ReportBack


class JoinProgress(NamedTuple):
    """A learner's catch-up progress. Rates are in entries per second; ``None`` means not yet known."""

    percent: int
    lag_entries: int
    lag_bytes: int
    rate: float
    eta_s: float | None
    rounds_done: int
    rounds_needed: int
    expires_in_s: float | None


class _Track:
    """The leader's tracking state for one member in the current term, timed by the policy's clock."""

    def __init__(self, now: float, view: MembershipView, member: MemberView) -> None:
        self.first_seen = now
        self.progressed_at = now
        self.mark = _mark(member)
        self.moved = False
        self.rounds = 0
        self.round_target = view.last_index
        self.round_began = now
        self.rate = 0.0
        self.gain = 0.0
        self.sample = (now, member.match or 0, view.last_index)
        self.reported = False
        self.not_before = now


def _mark(member: MemberView) -> tuple[int, int]:
    """Return a progress marker that grows whenever the member receives anything."""
    return member.match or 0, member.snapshot_percent or 0


class MembershipPolicy:
    """A member's membership policy. It acts only while the member is the leader."""

    def __init__(self, config: PolicyConfig | None = None) -> None:
        self.config = config or PolicyConfig()
        self._tracks: dict[int, _Track] = {}
        self._term = 0
        self._clock = 0.0
        self._step = 0.0
        self._asked_at: float | None = None
        self._in_flight: Change | None = None
        self._in_flight_until = 0.0

    @property
    def in_flight(self) -> Change | None:
        """The last requested change, until it is `settled`, appears in the view, or times out."""
        return self._in_flight

    def set_round(self, round_s: float) -> None:
        """Set the time limit of a round after the election timeout has changed."""
        self.config = msgspec.structs.replace(self.config, round_s=round_s)

    def settled(self) -> None:
        """Record that the last requested change has succeeded or was refused."""
        self._in_flight = None

    def decide(self, view: MembershipView, now: float) -> list[Decision]:
        """Return the actions to take now: any number of reports, followed by at most one change.

        ``now`` is in monotonic seconds. Call this several times a second.
        """
        self._advance(now)
        if not view.from_leader or view.term != self._term:
            self._begin_term(view)
        if not view.from_leader:
            return []
        self._observe(view)
        decisions = self._reports(view)
        self._settle_what_is_visible(view)
        if self._in_flight is None and not view.joint and not view.change_pending:
            change = self._change(view)
            if change is not None:
                self._in_flight = change
                self._in_flight_until = self._clock + self.config.change_timeout_s
                self._tracks[change.member_id].not_before = self._clock + self.config.retry_s
                decisions.append(change)
        return decisions

    def stand_by(self, now: float) -> None:
        """Advance the clock and drop all tracking state, as `decide` does on a member that is not the leader."""
        self._advance(now)
        self._term = 0
        self._tracks = {}
        self._in_flight = None

    def progress(self, view: MembershipView) -> dict[int, JoinProgress]:
        """Return the progress of each learner. The result is empty unless this member is the leader."""
        return {
            member.id: self._progress_of(view, member, self._tracks[member.id])
            for member in view.members
            if member.role is MemberRole.LEARNER and member.id in self._tracks
        }

    # -- time and memory -------------------------------------------------------------------------------------------

    def _advance(self, now: float) -> None:
        if self._asked_at is not None:
            self._step = min(max(0.0, now - self._asked_at), MAX_STEP_S)
            self._clock += self._step
        self._asked_at = now

    def _begin_term(self, view: MembershipView) -> None:
        self._term = view.term
        self._tracks = {}
        self._in_flight = None

    def _observe(self, view: MembershipView) -> None:
        now = self._clock
        others = {member.id: member for member in view.members if member.id != view.own_id}
        self._tracks = {
            member_id: self._tracks.get(member_id) or _Track(now, view, member) for member_id, member in others.items()
        }
        for member_id, member in others.items():
            track = self._tracks[member_id]
            if _mark(member) != track.mark:
                track.mark = _mark(member)
                track.moved = True
                track.progressed_at = now
            if view.in_sync(member):
                track.progressed_at = now
            self._count_rounds(view, member, track)
            self._measure(view, member, track)

    def _count_rounds(self, view: MembershipView, member: MemberView, track: _Track) -> None:
        now = self._clock
        overdue = now - track.round_began > self.config.round_s + self._step  # allow for the sampling interval
        if not member.active or member.state != "replicate":
            track.rounds = 0
        elif (member.match or 0) < track.round_target:
            if overdue:
                track.rounds = 0
            return
        elif now > track.round_began:
            track.rounds = 0 if overdue else track.rounds + 1
        else:
            return
        track.round_began, track.round_target = now, view.last_index

    def _measure(self, view: MembershipView, member: MemberView, track: _Track) -> None:
        then, match, last = track.sample
        elapsed = self._clock - then
        if elapsed <= 0:
            return
        rate = max(0.0, ((member.match or 0) - match) / elapsed)
        growth = max(0.0, (view.last_index - last) / elapsed)
        track.rate += _RATE_SMOOTHING * (rate - track.rate)
        track.gain += _RATE_SMOOTHING * (rate - growth - track.gain)
        track.sample = (self._clock, member.match or 0, view.last_index)

    # -- decisions -------------------------------------------------------------------------------------------------

    def _settle_what_is_visible(self, view: MembershipView) -> None:
        change = self._in_flight
        if change is None:
            return
        member = view.member(change.member_id)
        done = member is None or (isinstance(change, Promote) and member.role is not MemberRole.LEARNER)
        if done or self._clock >= self._in_flight_until:
            self._in_flight = None

    def _reports(self, view: MembershipView) -> list[Decision]:
        reports: list[Decision] = []
        for member in view.members:
            track = self._tracks.get(member.id)
            if track is None or self._never_connected(member, track):
                continue
            silent_s = self._silent_s(member, track)
            if silent_s >= self.config.dead_after_s and not track.reported:
                track.reported = True
                reports.append(ReportDead(member.id, silent_s))
            elif track.reported and member.active:
                track.reported = False
                reports.append(ReportBack(member.id))
        return reports

    def _change(self, view: MembershipView) -> Change | None:
        due = [
            (member, self._tracks[member.id])
            for member in view.members
            if member.id in self._tracks and self._tracks[member.id].not_before <= self._clock
        ]
        for member, track in due:
            if self._may_promote(view, member, track):
                return Promote(member.id)
        for member, track in due:
            why = self._stale(member, track)
            if why:
                return RemoveStaleLearner(member.id, why)
        for member, track in due:
            if self._may_remove_dead(view, member, track):
                return RemoveDead(member.id, self._silent_s(member, track))
        return None

    def _may_promote(self, view: MembershipView, member: MemberView, track: _Track) -> bool:
        return (
            self.config.auto_promote
            and member.role is MemberRole.LEARNER
            and member.promote
            and track.rounds >= self.config.rounds
            and view.in_sync(member)
            and quorum_works((view.voters | {member.id}) - {member.replaces}, view.active)
        )

    def _stale(self, member: MemberView, track: _Track) -> str:
        """Return the reason to remove a learner, or an empty string if it may stay."""
        if member.role is not MemberRole.LEARNER:
            return ""
        config = self.config
        idle_s = self._clock - track.progressed_at
        if self._never_connected(member, track):
            if idle_s >= config.learner_deadline_s:
                return f"it has not received anything for {format_duration(idle_s)} since it was added"
        elif member.promote and idle_s >= config.learner_stall_s:
            return f"it has made no progress for {format_duration(idle_s)}"
        return ""

    def _may_remove_dead(self, view: MembershipView, member: MemberView, track: _Track) -> bool:
        return (
            self.config.dead_policy is DeadPolicy.REMOVE
            and member.role is not MemberRole.LEAVING
            and not self._never_connected(member, track)
            and self._silent_s(member, track) >= self.config.dead_after_s
            and quorum_works(view.voters - {member.id}, view.active)
        )

    def _never_connected(self, member: MemberView, track: _Track) -> bool:
        return member.role is MemberRole.LEARNER and not (member.started or track.moved or track.mark > (0, 0))

    def _silent_s(self, member: MemberView, track: _Track) -> float:
        """Return how long a member has been silent, counting only time that this policy has observed."""
        watched_s = self._clock - track.first_seen
        return watched_s if member.last_contact_s is None else min(watched_s, member.last_contact_s)

    def _progress_of(self, view: MembershipView, member: MemberView, track: _Track) -> JoinProgress:
        lag = view.lag(member)
        if member.snapshot_percent is not None:
            percent = member.snapshot_percent
        else:
            percent = 100 * (member.match or 0) // max(1, view.last_index)
        idle_s = self._clock - track.progressed_at
        expires: float | None = None
        if self._never_connected(member, track):
            expires = max(0.0, self.config.learner_deadline_s - idle_s)
        elif member.promote and not view.in_sync(member):
            expires = max(0.0, self.config.learner_stall_s - idle_s)
        return JoinProgress(
            percent=min(percent, 100),
            lag_entries=lag,
            lag_bytes=round(lag * view.entry_bytes),
            rate=track.rate,
            eta_s=0.0 if not lag else lag / track.gain if track.gain > 0 else None,
            rounds_done=min(track.rounds, self.config.rounds),
            rounds_needed=self.config.rounds,
            expires_in_s=expires,
        )
