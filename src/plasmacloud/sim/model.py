"""A reference model of the key-value store: one dictionary per revision, and commands applied in log order.

Comparing members with each other, and checking the clients' history on a few registers, cannot detect a bug that all
members share. Examples are a comparison that wrongly succeeds, a version that is not reset, or a command that every
member applies twice. Each committed entry is therefore also applied here, once, and every member must return the same
responses. Reads are checked against the model too.

Membership is taken from the members, and `observer` checks it. For leases, the model covers what does not depend on
time: which leases exist and which keys they own. `clients.lease_holders` checks when a lease may expire.
"""

import struct
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

from google.protobuf.message import Message

from plasmacloud.chainfire.mvcc.errors import (
    COMPACTED,
    FUTURE_REVISION,
    KEY_NOT_FOUND,
    LEASE_EXISTS,
    LEASE_NOT_FOUND,
    RefusalKind,
)
from plasmacloud.chainfire.state.commands import decode
from plasmacloud.chainfire.state.lease_commands import STALE_EXPIRY
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.raft_storage.entry import Entry, EntryKind
from plasmacloud.rpc.proto import kv_pb2, rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import Compare, RangeRequest

_KEPT_REVISIONS = 400
_KEPT_ENTRIES = 5000
_EXPIRY = struct.Struct("<QqQ")  # the term of the leader's decision, the lease ID, and the grant's index

Answer = Message | RefusalKind | None
"""An expected response, with only the revision set in its header. None means that it is not modelled."""


class Version(NamedTuple):
    """The value and metadata of one version of a key."""

    value: bytes
    create: int
    mod: int
    version: int
    lease: int = 0

    def message(self, key: bytes) -> kv_pb2.KeyValue:
        """Return this version as a protobuf ``KeyValue``."""
        return kv_pb2.KeyValue(
            key=key,
            value=self.value,
            create_revision=self.create,
            mod_revision=self.mod,
            version=self.version,
            lease=self.lease,
        )


State = dict[bytes, Version]
_NOTHING = Version(b"", 0, 0, 0)


class Executed(NamedTuple):
    """The expected effect of a log entry.

    ``answers`` maps (origin, incarnation) to the sequence number and response of each executed command. ``leases``
    holds the remaining leases if the entry ended any.
    """

    revision: int
    answers: Mapping[tuple[int, int], list[tuple[int, Answer]]]
    leases: Mapping[int, tuple[int, int]] | None = None


class Model:
    """The expected store state at the latest entry that any member has applied."""

    def __init__(self) -> None:
        self.applied = 0
        self.revision = 1
        self.compacted = -1
        self.states: dict[int, State] = {1: {}}
        self.leases: dict[int, tuple[int, int]] = {}  # lease ID -> (TTL in seconds, index of the granting entry)
        self.led_term = 0
        """The highest term that has had a leader, as set by the observer."""
        self.on_expired: Callable[[int], None] | None = None
        """Called with the ID of each expired lease when the first member applies the expiry."""
        self._ended = False  # whether the current entry ended a lease
        self._sessions: dict[int, tuple[int, int]] = {}
        self._executed: dict[int, Executed] = {}

    def executed(self, entry: Entry, departed: Mapping[int, int]) -> Executed | None:
        """Return the effect of an entry, applying it first if it is new, or None if it is too old.

        Commands from the members in ``departed`` are ignored.
        """
        if entry.index > self.applied:
            self.applied, self._ended = entry.index, False
            answers = self._execute(entry, departed) if entry.kind is EntryKind.COMMANDS else {}
            self._executed[entry.index] = Executed(self.revision, answers, dict(self.leases) if self._ended else None)
            self._executed.pop(entry.index - _KEPT_ENTRIES, None)
            for old in [old for old in self.states if old <= self.revision - _KEPT_REVISIONS]:
                del self.states[old]
        return self._executed.get(entry.index)

    def _execute(self, entry: Entry, departed: Mapping[int, int]) -> dict[tuple[int, int], list[tuple[int, Answer]]]:
        answers: dict[tuple[int, int], list[tuple[int, Answer]]] = {}
        for origin, incarnation, first_seq, commands in decode(entry.data):
            known, last_seq = self._sessions.get(origin, (0, 0))
            if origin in departed or incarnation < known:
                continue
            if incarnation > known:
                last_seq = 0
            if first_seq <= last_seq + 1:
                for seq, (kind, body) in enumerate(commands, first_seq):
                    if seq > last_seq:
                        answer = self._answer(kind, body, entry.term)
                        answers.setdefault((origin, incarnation), []).append((seq, answer))
                        last_seq = seq
            self._sessions[origin] = incarnation, last_seq
        return answers

    def _answer(self, kind: int, body: bytes, term: int) -> Answer:
        write = WriteTransaction(self.states[self.revision], self.revision, self.leases, self._past)
        answer: Answer
        if kind == CommandKind.PUT:
            answer = write.put(rpc_pb2.PutRequest.FromString(body))
        elif kind == CommandKind.DELETE_RANGE:
            answer = write.delete(rpc_pb2.DeleteRangeRequest.FromString(body))
        elif kind == CommandKind.TXN:
            answer = write.txn(rpc_pb2.TxnRequest.FromString(body))
        elif kind == CommandKind.COMPACT:
            answer = self._compact(rpc_pb2.CompactionRequest.FromString(body).revision)
        elif kind == CommandKind.LEASE_GRANT:
            answer = self._grant(rpc_pb2.LeaseGrantRequest.FromString(body))
        elif kind == CommandKind.LEASE_REVOKE:
            answer = self._end_lease(write, rpc_pb2.LeaseRevokeRequest.FromString(body).ID)
        elif kind == CommandKind.LEASE_EXPIRE and len(body) == _EXPIRY.size:  # otherwise, it holds idle marks
            answer = self._expire(write, body, term)
        else:
            return None
        if isinstance(answer, RefusalKind):
            return answer
        self.revision = write.revision
        self.states[self.revision] = write.state
        answer.header.revision = self.revision  # type: ignore[attr-defined]
        return answer

    def _past(self, revision: int) -> State | RefusalKind:
        if revision > self.revision:
            return FUTURE_REVISION
        return COMPACTED if revision < self.compacted else self.states[revision]

    def _compact(self, revision: int) -> Message | RefusalKind:
        if revision <= self.compacted:
            return COMPACTED
        if revision > self.revision:
            return FUTURE_REVISION
        self.compacted = revision
        return rpc_pb2.CompactionResponse()

    def _grant(self, request: rpc_pb2.LeaseGrantRequest) -> Message | RefusalKind:
        if request.ID in self.leases:
            return LEASE_EXISTS
        self.leases[request.ID] = request.TTL, self.applied
        return rpc_pb2.LeaseGrantResponse(ID=request.ID, TTL=request.TTL)

    def _end_lease(self, write: "WriteTransaction", lease: int) -> Message | RefusalKind:
        if lease not in self.leases:
            return LEASE_NOT_FOUND
        del self.leases[lease]
        self._ended = True
        write.end_lease(lease)
        return rpc_pb2.LeaseRevokeResponse()

    def _expire(self, write: "WriteTransaction", body: bytes, term: int) -> Message | RefusalKind:
        judged_in, lease, granted_at = _EXPIRY.unpack(body)
        if judged_in != term:
            return STALE_EXPIRY
        if lease in self.leases and self.leases[lease][1] != granted_at:
            return LEASE_NOT_FOUND
        answer = self._end_lease(write, lease)
        if self.on_expired is not None and not isinstance(answer, RefusalKind):
            self.on_expired(lease)
        return answer

    def read(self, request: RangeRequest, revision: int) -> rpc_pb2.RangeResponse | None:
        """Return the expected response to a range request at a revision, or None if that state was discarded."""
        state = self.states.get(revision)
        return None if state is None else read_range(state, request)


class WriteTransaction:
    """Applies one write request to a copy of the state. ``state`` and ``revision`` hold the result.

    ``past`` returns the state at an earlier revision.
    """

    def __init__(
        self, state: State, revision: int, leases: Container[int], past: Callable[[int], State | RefusalKind]
    ) -> None:
        self._past = past
        self.state = state
        self.revision = revision
        self._leases = leases
        self._before = revision

    def _change(self) -> State:
        """Return the state to modify, copying it on first use. All changes of a request share one revision."""
        if self.revision == self._before:
            self.revision, self.state = self._before + 1, dict(self.state)
        return self.state

    def put(self, request: rpc_pb2.PutRequest) -> rpc_pb2.PutResponse | RefusalKind:
        if request.lease and request.lease not in self._leases:
            return LEASE_NOT_FOUND
        old = self.state.get(request.key)
        if old is None and (request.ignore_value or request.ignore_lease):
            return KEY_NOT_FOUND
        state = self._change()
        value = old.value if old is not None and request.ignore_value else request.value
        create, version = (self.revision, 1) if old is None else (old.create, old.version + 1)
        lease = old.lease if old is not None and request.ignore_lease else request.lease
        state[request.key] = Version(value, create, self.revision, version, lease)
        shown = old.message(request.key) if old is not None and request.prev_kv else None
        return rpc_pb2.PutResponse(header=self.header(), prev_kv=shown)

    def delete(self, request: rpc_pb2.DeleteRangeRequest) -> rpc_pb2.DeleteRangeResponse:
        """Delete one key or a range of keys."""
        keys = _keys(self.state, request.key, request.range_end)
        shown = [self.state[key].message(key) for key in keys] if request.prev_kv else []
        if keys:
            state = self._change()
            for key in keys:
                del state[key]
        return rpc_pb2.DeleteRangeResponse(header=self.header(), deleted=len(keys), prev_kvs=shown)

    def end_lease(self, lease: int) -> None:
        """Delete the keys that are attached to a lease."""
        for key in [key for key, version in self.state.items() if version.lease == lease]:
            del self._change()[key]

    def txn(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse | RefusalKind:
        """Apply a transaction. It has no effect if it reads an unavailable revision or puts with a missing lease.

        A nested transaction must not follow a write, and must not fail.
        """
        succeeded = all(_holds(self.state, compare) for compare in request.compare)
        operations = request.success if succeeded else request.failure
        states = [self._past(op.request_range.revision) for op in operations if op.request_range.revision]
        if refusal := next((state for state in states if isinstance(state, RefusalKind)), None):
            return refusal
        if any(op.request_put.lease and op.request_put.lease not in self._leases for op in operations):
            return LEASE_NOT_FOUND
        responses = []
        for operation in operations:
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                put = self.put(operation.request_put)
                assert isinstance(put, rpc_pb2.PutResponse)
                responses.append(rpc_pb2.ResponseOp(response_put=put))
            elif kind == "request_delete_range":
                deleted = self.delete(operation.request_delete_range)
                responses.append(rpc_pb2.ResponseOp(response_delete_range=deleted))
            elif kind == "request_txn":
                nested = self.txn(operation.request_txn)
                assert isinstance(nested, rpc_pb2.TxnResponse)
                nested.header.revision = 0  # as in etcd
                responses.append(rpc_pb2.ResponseOp(response_txn=nested))
            else:
                assert kind == "request_range"
                revision = operation.request_range.revision
                state = self._past(revision) if revision else self.state
                assert not isinstance(state, RefusalKind)
                found = read_range(state, operation.request_range)
                found.header.revision = self.revision
                responses.append(rpc_pb2.ResponseOp(response_range=found))
        return rpc_pb2.TxnResponse(header=self.header(), succeeded=succeeded, responses=responses)

    def header(self) -> rpc_pb2.ResponseHeader:
        """Return a response header with the current revision."""
        return rpc_pb2.ResponseHeader(revision=self.revision)


def _keys(state: State, start: bytes, end: bytes) -> list[bytes]:
    """Return the existing keys of a range in sorted order."""
    if not end:
        return [start] if start in state else []
    return sorted(key for key in state if key >= start and (end == b"\0" or key < end))


def _holds(state: State, compare: Compare) -> bool:
    keys = _keys(state, compare.key, compare.range_end)
    if not keys:  # a missing key has version and revisions 0, and no value
        return compare.target != Compare.VALUE and _compare(_NOTHING, compare)
    return all(_compare(state[key], compare) for key in keys)


def _compare(version: Version, compare: Compare) -> bool:
    sides: dict[int, tuple[int | bytes, int | bytes]] = {
        Compare.VERSION: (version.version, compare.version),
        Compare.CREATE: (version.create, compare.create_revision),
        Compare.MOD: (version.mod, compare.mod_revision),
        Compare.VALUE: (version.value, compare.value),
        Compare.LEASE: (version.lease, compare.lease),
    }
    left, right = sides[compare.target]
    if compare.result == Compare.EQUAL:
        return left == right
    if compare.result == Compare.NOT_EQUAL:
        return left != right
    if compare.result == Compare.GREATER:
        return left > right  # type: ignore[operator]
    return left < right  # type: ignore[operator]


_SORT: dict[int, Callable[[bytes, Version], int | bytes]] = {
    RangeRequest.KEY: lambda key, _: key,
    RangeRequest.VERSION: lambda _, version: version.version,
    RangeRequest.CREATE: lambda _, version: version.create,
    RangeRequest.MOD: lambda _, version: version.mod,
    RangeRequest.VALUE: lambda _, version: version.value,
}


def read_range(state: State, request: RangeRequest) -> rpc_pb2.RangeResponse:
    """Return the expected range response, with an empty header. A request that sorts must specify the order."""
    keys = _keys(state, request.key, request.range_end)
    found = rpc_pb2.RangeResponse(count=len(keys))
    if request.count_only:
        return found
    bounds = (
        (request.min_mod_revision, request.max_mod_revision),
        (request.min_create_revision, request.max_create_revision),
    )
    keys = [key for key in keys if all(map(_within, (state[key].mod, state[key].create), bounds))]
    sort_key = _SORT[request.sort_target]
    keys.sort(key=lambda key: sort_key(key, state[key]), reverse=request.sort_order == RangeRequest.DESCEND)
    if 0 < request.limit < len(keys):
        keys, found.more = keys[: request.limit], True
    for key in keys:
        kv = found.kvs.add()
        kv.CopyFrom(state[key].message(key))
        if request.keys_only:
            kv.value = b""
    return found


def _within(revision: int, bounds: tuple[int, int]) -> bool:
    least, most = bounds
    return revision >= least and (not most or revision <= most)


def same_state(state: State, kvs: Iterable[kv_pb2.KeyValue]) -> bool:
    """Return whether ``kvs`` matches the live keys of ``state`` exactly."""
    found = {kv.key: Version(kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in kvs}
    return found == state
