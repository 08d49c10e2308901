"""Whether this member holds what the others hold, and what happens when it does not: etcd's alarm CORRUPT.

The leader has all members note their state at one place of the log (`state.noted_state`): a summary every ten seconds
in which something was written, the records themselves now and then. The members tell each other what they found, and
judge (`hash_votes`).

A member whose state differs from that of a majority serves no clients any more, hands leadership over, and gives nobody
a snapshot. It goes on voting and keeping the log, which is not what is wrong. That it is corrupt is written into the
state itself, so it knows it in its next life, and the knowledge goes with the state: when an operator asks for it
(`rebuild`), the member gets a snapshot from the leader in place of what it has, and is as good as any other.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.base.errors import StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.mvcc.hashing import StateHash
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.hash_votes import StateVotes, Word, decode_word
from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.hash_command import NotedState, Place, encode_note, forget_note
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.status import StatusCode
from plasmacloud.storage.record_store import RecordStore
from plasmacloud.storage.wal import Wal

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.replica import Replica

_SUMMARY_S = 10.0
_FIRST_S = 60.0  # behind the election of a leader the records are compared
_WORK_SHARE = 30  # so many times as long as reading them has taken, they are left alone
_LOOK_S = 0.5
_SLICE_KEYS = 200  # one or two milliseconds,
_PAUSE_S = 0.01  # and a pause behind them
_REPEAT_S = 5.0
_MARK = "corrupt"

log = get_logger("chainfire")


class _Unanswered:
    """Nobody waits for the command: its effect is `StateCheck.noted`."""

    done = False

    def reply(self, _body: bytes) -> None:
        """It was executed."""

    def fail(self, _code: StatusCode, message: str) -> None:
        """The next one will do."""
        log.debug("states are not compared now", reason=message)


class StateCheck:
    """Belongs to one replica. `run` until cancelled."""

    votes_class = StateVotes

    def __init__(self, replica: "Replica", store: RecordStore, wal: Wal, *, interval_s: float) -> None:
        """``interval_s``: between two readings of all records; 0: this member does not take part."""
        self._replica = replica
        self._store = store
        self._wal = wal
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self._votes = self.votes_class()
        self._noted_index = 0  # of the last entry in which something was noted
        self._records: tuple[Place, StateHash] | None = None  # being read
        self._reading_since = 0.0
        self._place = Place(0, 0)  # of the last command that this member has asked for
        self._summary_at = self._records_at = self._tell_at = self._ask_at = 0.0
        mark = store.meta(_MARK)
        self._word = Word(corrupt=bool(mark))
        self.reason = (mark or b"").decode()
        """Why this member's state counts as corrupt; empty: it does not."""
        self.rebuilding = False
        """Whether the state shall be replaced by the leader's, be it older."""
        self.on_corrupt: Callable[[], None] = _ignore
        replica.machine.on_noted = self._note

    # What others ask

    @property
    def is_corrupt(self) -> bool:
        """Whether nobody may be served from this state. Who is the only voter is right, whatever it holds."""
        return bool(self.reason) and self._has_judges

    def members(self) -> list[int]:
        """Whose state is known to be corrupt; 0: somebody's, and nobody knows whose."""
        known = {member.id for member in self._replica.cluster.members}
        return sorted([*(self._votes.corrupt & known), *([0] if self.disputed() else [])])

    def disputed(self) -> list[int]:
        """Members whose states differ, while no majority says which one is right."""
        return sorted(self._votes.disputed & {member.id for member in self._replica.cluster.members})

    @property
    def held_index(self) -> int:
        """A snapshot up to this entry would bring nothing: it is in the state, or the log has gone on."""
        return self._replaceable_index if self.rebuilding else self._replica.machine.applied_index

    @property
    def _replaceable_index(self) -> int:
        return self._wal.log_mark.index - 1

    def rebuild(self) -> bool:
        """Get the state anew from the leader. False: nobody else has one."""
        self.rebuilding = self._has_judges
        return self.rebuilding

    @property
    def _has_judges(self) -> bool:
        return bool(self._replica.raft.conf.all_voters() - {self._replica.member_id})

    # What happens

    async def run(self) -> None:
        """Look after all of it."""
        while True:
            await asyncio.sleep(_LOOK_S if self._records is None else _PAUSE_S)
            now = self._loop.time()
            if self._records is not None:
                self._read_on(*self._records, now)
            if self._replica.cluster.version < LEASES or self._replica.stopping:
                continue
            if self._interval_s:
                self._compare(now)
            if now >= self._tell_at:
                self._tell()
            if self.reason or self.rebuilding:
                self._look_after_own(now)

    def heard(self, sender: int, frame: bytes) -> None:
        """Another member says what it holds."""
        if word := decode_word(frame[1:]):
            self._loop.call_soon(self._judge, sender, word)

    def _compare(self, now: float) -> None:
        """On the leader: have everybody note the state, when it is time."""
        replica = self._replica
        if not replica.is_leader or len(replica.cluster.members) == 1:
            return
        if self._place.term != replica.raft.term:
            self._place = Place(replica.raft.term, 0)
            self._summary_at = now + min(_SUMMARY_S, self._interval_s)
            self._records_at = now + min(_FIRST_S, self._interval_s)
        wants_records = now >= self._records_at and self._records is None
        if not wants_records and (now < self._summary_at or replica.machine.applied_index == self._noted_index):
            return
        self._place = Place(self._place.term, self._place.number + 1)
        self._summary_at = now + min(_SUMMARY_S, self._interval_s)
        if wants_records:
            self._records_at = now + self._interval_s
        replica.submit(CommandKind.NOTE_STATE, encode_note(self._place, records=wants_records), _Unanswered())

    def _note(self, noted: NotedState) -> None:
        """The command is being executed here. What comes of it has its own turn: a defect must not stop the entry."""
        self._loop.call_soon(self._noted, noted)

    def _noted(self, noted: NotedState) -> None:
        self._noted_index = noted.entry_index
        if not self._interval_s:
            forget_note(noted)
            return
        if noted.records is not None:
            if self._records is not None:
                self._records[1].close()
            self._records, self._reading_since = (noted.place, noted.records), self._loop.time()
        self._say(self._word._replace(summary_at=noted.place, summary=noted.summary))

    def _read_on(self, place: Place, records: StateHash, now: float) -> None:
        try:
            if not records.step(_SLICE_KEYS):
                return
        except StorageError as error:
            records.close()
            self._records = None
            self._condemn(f"a record cannot be read: {error}")
            return
        self._records = None
        self._records_at = max(self._records_at, now + _WORK_SHARE * (now - self._reading_since))
        self._say(self._word._replace(records_at=place, records=records.digest()))

    def _say(self, word: Word) -> None:
        self._word = word
        self._tell_at = 0.0
        self._judge(self._replica.member_id, word)

    def _tell(self) -> None:
        self._tell_at = self._loop.time() + _REPEAT_S
        replica, frame = self._replica, frames.STATE + self._word.encode()
        for member in replica.cluster.members:
            if member.id != replica.member_id:
                replica.transport.send(member.id, frame)
        replica.transport.flush()

    def _judge(self, member: int, word: Word) -> None:
        replica, votes = self._replica, self._votes
        conf = replica.raft.conf
        if conf.joint:
            return  # what it says it will say again
        corrupt, disputed = votes.corrupt, votes.disputed
        votes.heard(member, word, conf.voters)
        for other in sorted(votes.corrupt - corrupt - {replica.member_id}):
            name = replica.cluster.name_of(other)
            log.error("a member holds other data than the majority", member=name, fix=repair_command(name))
        if votes.disputed - disputed:
            names = ",".join(replica.cluster.name_of(other) for other in sorted(votes.disputed))
            log.error("members hold different data, and no majority says which is right", members=names)
        if replica.member_id in votes.corrupt and not self.reason:
            self._condemn("it differs from that of the majority")

    def _condemn(self, reason: str) -> None:
        name = self._replica.cluster.name_of(self._replica.member_id)
        log.error("the data of this member is corrupt: it serves no clients", reason=reason, fix=repair_command(name))
        self.reason = reason
        self._say(self._word._replace(corrupt=True))
        self._save(reason)
        self.on_corrupt()

    def _save(self, reason: str) -> None:
        """With the state, so that a new one does not have it."""
        saving = self._loop.run_in_executor(None, self._store.commit, (), (), {_MARK: reason.encode()})
        saving.add_done_callback(_saved)

    def _look_after_own(self, now: float) -> None:
        """A corrupt member does not lead, if somebody else can. One that shall be rebuilt asks the leader for it."""
        replica = self._replica
        if not self._has_judges:
            if self.reason:
                self.reason = ""
                self._save("")
                self._say(self._word._replace(corrupt=False))
            self.rebuilding = False
        elif now >= self._ask_at:
            self._ask_at = now + _REPEAT_S
            if replica.is_leader and (target := replica.handover_target()):
                log.warning("handing over: the data of this member is corrupt", to=replica.cluster.name_of(target))
                replica.raft.transfer_leader(target)
                replica.wake()
            elif self.rebuilding and replica.leader_id:
                replica.transport.send(replica.leader_id, frames.rebuild(self._replaceable_index + 1))
                replica.transport.flush()


def repair_command(name: str) -> str:
    """What an operator enters."""
    return f"plasma chainfire member rebuild {name}"


def _saved(saving: "asyncio.Future[None]") -> None:
    if not saving.cancelled() and (error := saving.exception()) is not None:
        log.warning("the next start will not know that the data is corrupt", reason=str(error))


def _ignore() -> None:
    """Nobody wants to know."""
