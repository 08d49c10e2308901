"""The replicated state machine: it applies log entries and returns results for this member's clients.

Every member applies the same entries in the same order and must reach the same state. So `apply` depends only on the
entry and the state, never on a local failure, and reports a bad request as a result.

Sessions make commands exactly-once. A member that loses contact resends its batches, and both copies may be committed.
Each member numbers its commands per incarnation, and the state records the last number executed. A batch that follows a
gap is not executed: an earlier batch of the same member was lost, and order within a session must hold. Commands of a
removed member are never executed: its session is deleted and must not start again.

A long entry is applied in slices, with other work in between. Until the last slice, ``applied_index`` excludes the
entry, no checkpoint can be taken, and readers see nothing of a partly executed request (`MvccStore`). A crash in the
middle loses nothing: the partial work is only in memory, and the entry is in the log.

The membership is part of the state (`cluster_state`). Membership commands are valid only in membership entries, and
only one command per entry may change the configuration, because Raft relies on one change at a time.
"""

from collections.abc import Callable

import msgspec
from google.protobuf.message import DecodeError

from plasmacloud.chainfire.auth.records import decode_users
from plasmacloud.chainfire.auth.user_store import UserStore
from plasmacloud.chainfire.mvcc.encoding import plain_put
from plasmacloud.chainfire.mvcc.errors import RefusalKind, RpcRefusal, not_a_message
from plasmacloud.chainfire.mvcc.plain_txn import plain_txn
from plasmacloud.chainfire.mvcc.records import RecordStore
from plasmacloud.chainfire.mvcc.slices import CHUNK_KEYS, SLICE_KEYS, Work
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.state.auth_commands import AUTH_KINDS, admit_command, change_users
from plasmacloud.chainfire.state.cluster_state import CHANGE_UNDER_WAY, ClusterState
from plasmacloud.chainfire.state.cluster_version import LEASES, NO_LEASES_YET, NO_USERS_YET, USERS, state_format
from plasmacloud.chainfire.state.commands import CommandBatch, decode
from plasmacloud.chainfire.state.hash_command import StateDigest, discard_digest, execute_hash_command
from plasmacloud.chainfire.state.lease_commands import IdleMark, decode_idle_marks, expired_lease, holds_idle_marks
from plasmacloud.chainfire.state.member_commands import (
    MEMBERSHIP_KINDS,
    CommandKind,
    Refused,
    change_origin,
    decode_member_command,
)
from plasmacloud.chainfire.state.members import Publication, member_message
from plasmacloud.chainfire.state.state_meta import (
    META_NAME,
    Applied,
    CorruptState,
    Session,
    StateMeta,
    decode_state_meta,
)
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft_storage.entry import Entry, EntryKind
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from plasmacloud.rpc.status import StatusCode

_PUT = int(CommandKind.PUT)
_TXN = int(CommandKind.TXN)
_AS_USER = int(CommandKind.AS_USER)
_IN_SLICES = frozenset(
    {
        int(CommandKind.DELETE_RANGE),
        int(CommandKind.TXN),
        int(CommandKind.LEASE_REVOKE),
        int(CommandKind.LEASE_EXPIRE),
    }
)


Results = list[tuple[int, Applied]]
"""The (seq, result) pairs for the commands of one member."""


class Checkpoint:
    """The changes since the last checkpoint, to be committed in one transaction on any thread.

    The contents are immutable. Lists are built by the thread that asks for them, so that a large checkpoint does not
    block the event loop.
    """

    def __init__(self, puts: dict[bytes, bytes], deletes: list[bytes], meta: StateMeta, conf: ConfState) -> None:
        self._puts = puts
        self.deletes = deletes
        self.state = meta
        self.conf = conf  # as of the checkpoint's index

    @property
    def puts(self) -> list[tuple[bytes, bytes]]:
        """The new records, in key order."""
        return list(self._puts.items())

    @property
    def meta(self) -> dict[str, bytes]:
        return {META_NAME: msgspec.msgpack.encode(self.state)}


class StateMachine:
    """The replicated state: key-value store, users, members, sessions and applied index."""

    def __init__(self, store: MvccStore, cluster: ClusterState, member_id: int) -> None:
        self.store = store
        self.users = UserStore()
        self.cluster = cluster
        self.member_id = member_id
        self.sessions: dict[int, Session] = {}
        self.applied_index = 0
        self.applied_term = 0
        self.previous_term = 0  # of the last entry before ``applied_term``; 0 if this process has not seen the change
        self.peer_scheme = "http"  # for peer URLs in membership replies, see `chainfire.security`
        self.on_noted: Callable[[StateDigest], None] = discard_digest
        self.on_idle_marks: Callable[[int, list[IdleMark]], None] | None = None
        self._slice_keys = SLICE_KEYS
        self._entry_index = 0  # of the entry being applied
        self._steps_left = 0  # configuration changes that this entry may still make
        self._rest: Work[Results] | None = None  # the remaining slices of the current entry

    @classmethod
    def restore(
        cls,
        records: RecordStore,
        *,
        cluster_id: int,
        member_id: int,
        founding: ClusterState | None = None,
    ) -> "StateMachine":
        """Load the last checkpoint in ``records``, or return the initial state if there is none.

        ``founding`` is the membership before the first entry; without it, the membership is unknown until a snapshot
        arrives. Raises `StorageError`, or `UnsupportedFormat` if a newer release wrote the checkpoint.
        """
        store = MvccStore(records, cluster_id=cluster_id, member_id=member_id)
        machine = cls(store, founding or ClusterState(cluster_id), member_id)
        encoded = records.meta(META_NAME)
        if encoded is None:
            return machine
        meta = decode_state_meta({META_NAME: encoded})
        machine.store.load(meta.revision, meta.compact_revision, meta.compaction_pending, meta.change_crc, meta.leases)
        machine.store.revision_times.extend(meta.revision_times)
        if meta.users:
            machine.users.load(decode_users(meta.users))
        machine.sessions = dict(meta.sessions)
        machine.applied_index = meta.applied_index
        machine.applied_term = meta.applied_term
        machine.cluster = ClusterState.decode(meta.cluster)
        if machine.cluster.cluster_id != cluster_id:
            raise CorruptState(
                f"the checkpoint belongs to cluster {machine.cluster.cluster_id:x}, but this is cluster {cluster_id:x}",
                hint="the state directory comes from another cluster; restore the whole data directory",
            )
        machine.store.header.set_term(meta.applied_term)
        return machine

    # -- the log ---------------------------------------------------------------------------------------------------

    def apply(
        self,
        index: int,
        term: int,
        data: bytes,
        *,
        local_origin: tuple[int, int] | None = None,
        membership: bool = False,
    ) -> Results:
        """Apply the command or membership entry at ``index`` in one go.

        Returns (seq, result) for the newly executed commands of ``local_origin`` (member ID, incarnation). An entry
        that was already applied is skipped. Raises `CommandError`, before changing anything, for data that no correct
        member of this version can have proposed; the member must then stop.
        """
        return self._all(self._begin_entry(index, term, data, local_origin, membership=membership))

    def apply_entry(self, entry: Entry, *, local_origin: tuple[int, int] | None = None) -> Results:
        """Apply an entry of any kind in one go."""
        return self._all(self.begin(entry, local_origin=local_origin))

    def begin(self, entry: Entry, *, local_origin: tuple[int, int] | None = None) -> Results | None:
        """Start applying an entry and return its results. If this returns None, call `resume` until it returns them."""
        if entry.kind is EntryKind.COMMANDS:
            return self._begin_entry(entry.index, entry.term, entry.data, local_origin)
        if entry.kind is EntryKind.MEMBERSHIP:
            return self._begin_entry(entry.index, entry.term, entry.data, local_origin, membership=True)
        self.skip(entry.index, entry.term)
        return []

    def resume(self) -> Results | None:
        """Apply the next slice of the current entry. Return the results after the last slice, otherwise None."""
        work = self._rest
        assert work is not None, "no entry is half applied"
        left = self._slice_keys
        try:
            while left > 0:
                left -= next(work)
        except StopIteration as done:
            self._rest = None
            self.applied_index = self._entry_index
            results: Results = done.value
            return results
        return None

    def set_slice(self, keys: int) -> None:
        """Limit each slice of a long entry to the work of changing ``keys`` keys."""
        self._slice_keys = keys
        self.store.chunk_keys = min(CHUNK_KEYS, keys)

    @property
    def is_whole(self) -> bool:
        """Whether the state corresponds to ``applied_index``, with no entry partly applied."""
        return self._rest is None

    def _begin_entry(
        self, index: int, term: int, data: bytes, local_origin: tuple[int, int] | None, *, membership: bool = False
    ) -> Results | None:
        if index <= self.applied_index:
            return []
        batches = decode(data)
        self._advance(index, term)
        self._steps_left = 1 if membership else 0
        self._rest = self._execute_all(batches, local_origin)
        return self.resume()

    def _all(self, results: Results | None) -> Results:
        while results is None:
            results = self.resume()
        return results

    def _execute_all(self, batches: list[CommandBatch], local_origin: tuple[int, int] | None) -> Work[Results]:
        departed = self.cluster.departed
        results: Results = []
        store, users = self.store, self.users
        cost, chunk = 0, store.chunk_keys
        for origin, incarnation, first_seq, commands in batches:
            done = None if origin in departed else self._begin(origin, incarnation, first_seq)
            if done is None or done >= len(commands):
                continue
            self.sessions[origin] = Session(incarnation, first_seq + len(commands) - 1)
            asked_here = local_origin == (origin, incarnation)
            seq = first_seq + done
            for kind, body in commands[done:] if done else commands:
                if cost >= chunk:
                    yield cost
                    cost = 0
                if users.enabled or kind == _AS_USER:
                    kind, body, refused = admit_command(users, store.leases, kind, body)
                    if refused is not None:
                        if asked_here:
                            results.append((seq, Applied(b"", refused)))
                            seq += 1
                        cost += 1
                        continue
                if kind == _PUT and (value_at := plain_put(body)):
                    store.put_plain(body, value_at)
                    if asked_here:
                        results.append((seq, Applied(store.header.field(store.revision))))
                        seq += 1
                    cost += 1
                    continue
                if kind == _TXN and (txn := plain_txn(body)) is not None:
                    reply = store.apply_plain_txn(txn, asked_here)
                    if asked_here:
                        results.append((seq, Applied(reply)))
                        seq += 1
                    cost += 1
                    continue
                if kind in _IN_SLICES:
                    result = yield from self._execute_in_slices(kind, body, asked_here)
                else:
                    result = self._execute(kind, body, asked_here)
                if asked_here:
                    results.append((seq, result))
                    seq += 1
                cost += 1
        return results

    def skip(self, index: int, term: int) -> None:
        """Advance past an entry without commands, such as a new leader's first entry."""
        if index > self.applied_index:
            self._advance(index, term)
            self.applied_index = index

    def _advance(self, index: int, term: int) -> None:
        assert self._rest is None, f"entry {self._entry_index} is half applied"
        assert index == self.applied_index + 1, f"entry {index} follows {self.applied_index}: an entry is missing"
        assert term >= self.applied_term, f"entry {index} has term {term} after term {self.applied_term}"
        self._entry_index = index
        if term != self.applied_term:
            self.previous_term, self.applied_term = self.applied_term, term
            self.store.header.set_term(term)

    def _begin(self, origin: int, incarnation: int, first_seq: int) -> int | None:
        """Return how many commands of the batch were already executed, or None if the batch must be skipped."""
        session = self.sessions.get(origin)
        if session is None or incarnation > session.incarnation:
            self.sessions[origin] = session = Session(incarnation, 0)
        elif incarnation < session.incarnation:
            return None
        expected = session.last_seq + 1
        return None if first_seq > expected else expected - first_seq

    def _execute(self, kind: int, body: bytes, want_reply: bool) -> Applied:
        try:
            if kind == _PUT:
                return Applied(self.store.put(PutRequest.FromString(body)))
            if kind == CommandKind.COMPACT:
                return Applied(self.store.compact(CompactionRequest.FromString(body)))
            if kind == CommandKind.LEASE_GRANT:
                if self.cluster.version < LEASES:
                    raise NO_LEASES_YET()
                return Applied(self.store.grant(LeaseGrantRequest.FromString(body), self._entry_index))
            if kind in AUTH_KINDS:
                if self.cluster.version < USERS:
                    raise NO_USERS_YET()
                reply = change_users(self.users, self._entry_index, kind, body)
                return Applied(self.store.header.field(self.store.revision) + reply)
            if kind == CommandKind.NOTE_STATE:
                if noted := execute_hash_command(
                    body, self._entry_index, self.store, self.sessions, self.users.revision
                ):
                    self.on_noted(noted)
                return Applied(b"")
            return self._execute_for_members(kind, body, want_reply)
        except RpcRefusal as refused:
            return Applied(b"", refused.refusal)
        except DecodeError:
            return _not_parsed(kind)

    def _execute_in_slices(self, kind: int, body: bytes, want_reply: bool) -> Work[Applied]:
        """Execute a request that may take long, yielding between slices."""
        store = self.store
        try:
            if kind == CommandKind.TXN:
                reply = yield from store.txn_work(TxnRequest.FromString(body), want_reply=want_reply)
            elif kind == CommandKind.LEASE_REVOKE:
                reply = yield from store.revoke_work(store.leases.get(LeaseRevokeRequest.FromString(body).ID))
            elif kind == CommandKind.LEASE_EXPIRE and holds_idle_marks(body):
                marks = decode_idle_marks(body, self.applied_term)
                if self.on_idle_marks is not None:
                    self.on_idle_marks(self.applied_term, marks)
                reply = b""
            elif kind == CommandKind.LEASE_EXPIRE:
                reply = yield from store.revoke_work(expired_lease(store.leases, body, self.applied_term))
            else:
                reply = yield from store.delete_range_work(DeleteRangeRequest.FromString(body))
        except RpcRefusal as refused:
            return Applied(b"", refused.refusal)
        except DecodeError:
            return _not_parsed(kind)
        return Applied(reply)

    def _execute_for_members(self, kind: int, body: bytes, want_reply: bool) -> Applied:
        """Execute a membership command. Raises `RpcRefusal` if it is rejected."""
        if kind == CommandKind.PUBLISH:
            return self._publish(body)
        if kind == CommandKind.REFUSED:
            return self._refused(body)
        assert kind in MEMBERSHIP_KINDS
        if not self._steps_left:
            raise CHANGE_UNDER_WAY()
        cluster = self.cluster
        before = cluster.conf
        about = cluster.apply(kind, body, self._entry_index)
        if cluster.conf is not before:
            self._steps_left -= 1
            for member_id in cluster.departed:
                self.sessions.pop(member_id, None)
                self.sessions.pop(change_origin(member_id), None)
        return Applied(self._members_reply(kind, about) if want_reply else b"")

    def _members_reply(self, kind: int, about: int) -> bytes:
        """Build etcd's membership reply: a header without revision, the added member if any, and all members."""
        header = rpc_pb2.ResponseHeader(
            cluster_id=self.cluster.cluster_id, member_id=self.member_id, raft_term=self.applied_term
        )
        members = [member_message(member, self.peer_scheme) for member in self.cluster.members]
        if kind == CommandKind.MEMBER_ADD:
            added = next(member for member in members if about == member.ID)
            return rpc_pb2.MemberAddResponse(header=header, member=added, members=members).SerializeToString()
        # The replies to the other requests are all the same message: a header and the members.
        return rpc_pb2.MemberRemoveResponse(header=header, members=members).SerializeToString()

    def _publish(self, body: bytes) -> Applied:
        try:
            publication = Publication.decode(body)
        except msgspec.MsgspecError:
            raise not_a_message("publication") from None
        self.cluster.publish(publication)
        return Applied(b"")

    def _refused(self, body: bytes) -> Applied:
        try:
            refused = decode_member_command(CommandKind.REFUSED, body)
            assert isinstance(refused, Refused)
            return Applied(b"", RefusalKind(StatusCode(refused.code), refused.message))
        except (msgspec.MsgspecError, ValueError):
            raise not_a_message("refusal") from None

    # -- checkpoints -----------------------------------------------------------------------------------------------

    @property
    def unsaved_bytes(self) -> int:
        """The size of the records that the next checkpoint will write."""
        return self.store.records.active_bytes

    def take_checkpoint(self) -> Checkpoint:
        """Return the changes to commit so that the state at `applied_index` survives a restart.

        The state must be `is_whole`. No other checkpoint may be taken until `checkpoint_done`; applying may continue.
        """
        assert self.is_whole, f"entry {self._entry_index} is half applied"
        store = self.store
        puts, deletes = store.records.freeze()
        meta = StateMeta(
            format=state_format(self.cluster.version),
            applied_index=self.applied_index,
            applied_term=self.applied_term,
            revision=store.revision,
            compact_revision=store.compact_revision,
            compaction_pending=store.compaction is not None,
            change_crc=store.change_crc,
            sessions=dict(self.sessions),
            cluster=self.cluster.encode(),
            leases=store.leases.saved(),
            users=self.users.encode(),
            revision_times=tuple(store.revision_times),
        )
        return Checkpoint(puts, deletes, meta, self.cluster.conf)

    def checkpoint_done(self) -> None:
        """Record that the last checkpoint is durable and readable in the record store."""
        self.store.records.commit_done()

    def state_hash(self) -> bytes:
        """Return a hash of the whole replicated state, which is equal on all members at the same applied index.

        This reads every record. The state must be `is_whole`.
        """
        assert self.is_whole, f"entry {self._entry_index} is half applied"
        leases = sorted(self.store.leases.saved().items())
        rest = msgspec.msgpack.encode(
            (self.applied_index, sorted(self.sessions.items()), self.cluster.encode(), leases, self.users.encode())
        )
        return self.store.state_hash() + rest


def _not_parsed(kind: int) -> Applied:
    return Applied(b"", not_a_message(CommandKind(kind).name.lower().replace("_", " ") + " request").refusal)
