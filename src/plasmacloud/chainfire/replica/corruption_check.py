"""Detection and handling of a state that differs from the other members': etcd's CORRUPT alarm.

The leader makes all members hash their state at the same log position (`state.hash_command`): a summary every ten
seconds if anything was written, and all records at a longer interval. The members exchange their digests and each
compares them (`hash_votes`).

A member whose state differs from the majority's stops serving clients, transfers leadership, and sends no snapshots. It
keeps voting and appending to its log, which is not affected. The corrupt mark is stored in the state itself, so it
survives a restart and disappears with the state. When an operator requests a `rebuild`, the member replaces its state
with a snapshot from the leader and is healthy again.

The summary is a running checksum of all changes, so it reads no records. The full hash is computed in short slices.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.base.errors import StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.chainfire.mvcc.hashing import StateHash
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.hash_votes import HashReport, HashVotes, decode_report
from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.hash_command import HashId, StateDigest, discard_digest, encode_hash_command
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.raft_storage.record_store import RecordStore
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.rpc.status import StatusCode

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.replica import Replica

_SUMMARY_S = 10.0
_FIRST_S = 60.0  # delay of the first full comparison after an election
_WORK_SHARE = 30  # the pause between full hashes is at least this multiple of their duration
_LOOK_S = 0.5
_SLICE_KEYS = 200  # one or two milliseconds,
_PAUSE_S = 0.01  # followed by this pause
_REPEAT_S = 5.0
_MARK = "corrupt"

log = get_logger("chainfire")


class _Unanswered:
    """A waiter that ignores the result of a hash command, which takes effect through `CorruptionCheck._note`."""

    done = False

    def reply(self, _body: bytes) -> None:
        """Ignore the reply."""

    def fail(self, _code: StatusCode, message: str) -> None:
        """Log the failure; the next comparison replaces this one."""
        log.debug("corruption check skipped", reason=message)


class CorruptionCheck:
    """A replica's corruption check. `run` drives it until cancelled."""

    votes_class = HashVotes

    def __init__(self, replica: "Replica", store: RecordStore, wal: Wal, *, interval_s: float) -> None:
        """Create the check. ``interval_s`` is the time between full hashes; 0 disables hashing on this member."""
        self._replica = replica
        self._store = store
        self._wal = wal
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self._votes = self.votes_class()
        self._noted_index = 0  # index of the last hash command applied
        self._records: tuple[HashId, StateHash] | None = None  # the full hash in progress
        self._reading_since = 0.0
        self._place = HashId(0, 0)  # identifies the last hash command that this member proposed
        self._summary_at = self._records_at = self._broadcast_at = self._ask_at = 0.0
        mark = store.meta(_MARK)
        self._report = HashReport(corrupt=bool(mark))
        self.reason = (mark or b"").decode()
        """Why this member's state is considered corrupt, or empty if it is not."""
        self.rebuilding = False
        """Whether the state is to be replaced by the leader's, even by an older one."""
        self.on_corrupt: Callable[[], None] = _ignore
        replica.machine.on_noted = self._note

    # Queries

    @property
    def is_corrupt(self) -> bool:
        """Whether this state must not be served. A sole voter is never considered corrupt."""
        return bool(self.reason) and self._has_other_voters

    def members(self) -> list[int]:
        """Return the IDs of the corrupt members. The ID 0 stands for a mismatch that no majority can resolve."""
        known = {member.id for member in self._replica.cluster.members}
        own = {self._replica.member_id} if self.is_corrupt else set()  # After a restart, only the stored mark says so.
        return sorted([*((self._votes.corrupt | own) & known), *([0] if self.disputed() else [])])

    def disputed(self) -> list[int]:
        """Return the members whose states differ while no majority agrees on one."""
        return sorted(self._votes.disputed & {member.id for member in self._replica.cluster.members})

    @property
    def held_index(self) -> int:
        """The index up to which a snapshot would be useless, because the state or the log is already past it."""
        return self._replaceable_index if self.rebuilding else self._replica.machine.applied_index

    @property
    def _replaceable_index(self) -> int:
        return self._wal.log_mark.index - 1

    def rebuild(self) -> bool:
        """Request a new state from the leader. Return False if there is no other voter."""
        self.rebuilding = self._has_other_voters
        return self.rebuilding

    @property
    def _has_other_voters(self) -> bool:
        return bool(self._replica.raft.conf.all_voters() - {self._replica.member_id})

    # Background work

    async def run(self) -> None:
        """Hash, exchange digests and act on the results, until cancelled."""
        while True:
            await asyncio.sleep(until_tick_s(_LOOK_S) if self._records is None else _PAUSE_S)
            now = self._loop.time()
            if self._records is not None:
                self._continue_hash(*self._records, now)
            if self._replica.cluster.version < LEASES or self._replica.stopping:
                continue
            if self._interval_s:
                self._compare(now)
            if now >= self._broadcast_at:
                self._broadcast()
            if self.reason or self.rebuilding:
                self._handle_own_corruption(now)

    def on_report(self, sender: int, frame: bytes) -> None:
        """Handle another member's hash report."""
        if word := decode_report(frame[1:]):
            self._loop.call_soon(self._compare_report, sender, word)

    def _compare(self, now: float) -> None:
        """Propose a hash command if this member is the leader and one is due."""
        replica = self._replica
        if not replica.is_leader or len(replica.cluster.members) == 1:
            return
        if self._place.term != replica.raft.term:
            self._place = HashId(replica.raft.term, 0)
            self._summary_at = now + min(_SUMMARY_S, self._interval_s)
            self._records_at = now + min(_FIRST_S, self._interval_s)
        wants_records = now >= self._records_at and self._records is None
        if not wants_records and (now < self._summary_at or replica.machine.applied_index == self._noted_index):
            return
        self._place = HashId(self._place.term, self._place.number + 1)
        self._summary_at = now + min(_SUMMARY_S, self._interval_s)
        if wants_records:
            self._records_at = now + self._interval_s
        replica.submit(CommandKind.NOTE_STATE, encode_hash_command(self._place, records=wants_records), _Unanswered())

    def _note(self, noted: StateDigest) -> None:
        """Handle an applied hash command in a later loop iteration, so that a bug here cannot fail the entry."""
        self._loop.call_soon(self._noted, noted)

    def _noted(self, noted: StateDigest) -> None:
        self._noted_index = noted.entry_index
        if not self._interval_s:
            discard_digest(noted)
            return
        if noted.records is not None:
            if self._records is not None:
                self._records[1].close()
            self._records, self._reading_since = (noted.place, noted.records), self._loop.time()
        self._set_report(self._report._replace(summary_at=noted.place, summary=noted.summary))

    def _continue_hash(self, place: HashId, records: StateHash, now: float) -> None:
        try:
            if not records.step(_SLICE_KEYS):
                return
        except StorageError as error:
            records.close()
            self._records = None
            self._mark_corrupt(f"a record cannot be read: {error}")
            return
        self._records = None
        self._records_at = max(self._records_at, now + _WORK_SHARE * (now - self._reading_since))
        self._set_report(self._report._replace(records_at=place, records=records.digest()))

    def _set_report(self, word: HashReport) -> None:
        self._report = word
        self._broadcast_at = 0.0
        self._compare_report(self._replica.member_id, word)

    def _broadcast(self) -> None:
        self._broadcast_at = self._loop.time() + _REPEAT_S
        replica, frame = self._replica, frames.STATE + self._report.encode()
        for member in replica.cluster.members:
            if member.id != replica.member_id:
                replica.transport.send(member.id, frame)
        replica.transport.flush()

    def _compare_report(self, member: int, word: HashReport) -> None:
        replica, votes = self._replica, self._votes
        conf = replica.raft.conf
        if conf.joint:
            return  # the member will repeat its report
        corrupt, disputed = votes.corrupt, votes.disputed
        votes.record(member, word, conf.voters)
        for other in sorted(votes.corrupt - corrupt - {replica.member_id}):
            name = replica.cluster.name_of(other)
            log.error("a member's data differs from the majority's", member=name, fix=repair_command(name))
        if votes.disputed - disputed:
            names = ",".join(replica.cluster.name_of(other) for other in sorted(votes.disputed))
            log.error("members hold different data, and no majority agrees on one version", members=names)
        if replica.member_id in votes.corrupt and not self.reason:
            self._mark_corrupt("its data differs from the majority's")

    def _mark_corrupt(self, reason: str) -> None:
        name = self._replica.cluster.name_of(self._replica.member_id)
        log.error("this member's data is corrupt; no longer serving clients", reason=reason, fix=repair_command(name))
        self.reason = reason
        self._set_report(self._report._replace(corrupt=True))
        self._save(reason)
        self.on_corrupt()

    def _save(self, reason: str) -> None:
        """Store the corrupt mark inside the state, so that a replacement state does not inherit it."""
        saving = self._loop.run_in_executor(None, self._store.commit, (), (), {_MARK: reason.encode()})
        saving.add_done_callback(_saved)

    def _handle_own_corruption(self, now: float) -> None:
        """Transfer leadership away from a corrupt member, or ask the leader for a snapshot if a rebuild is pending."""
        replica = self._replica
        if not self._has_other_voters:
            if self.reason:
                self.reason = ""
                self._save("")
                self._set_report(self._report._replace(corrupt=False))
            self.rebuilding = False
        elif now >= self._ask_at:
            self._ask_at = now + _REPEAT_S
            if replica.is_leader and (target := replica.handover_target()):
                log.warning("transferring leadership: local data is corrupt", to=replica.cluster.name_of(target))
                replica.raft.transfer_leader(target)
                replica.wake()
            elif self.rebuilding and replica.leader_id:
                replica.transport.send(replica.leader_id, frames.rebuild(self._replaceable_index + 1))
                replica.transport.flush()


def repair_command(name: str) -> str:
    """Return the command that rebuilds a corrupt member."""
    return f"plasma chainfire member rebuild {name}"


def _saved(saving: "asyncio.Future[None]") -> None:
    if not saving.cancelled() and (error := saving.exception()) is not None:
        log.warning("failed to save the corrupt mark; it will be lost on restart", reason=str(error))


def _ignore() -> None:
    """Do nothing; the default for `on_corrupt`."""
