"""The multi-version store: requests in, serialized replies out.

Every change gets the next revision; the first one is 2, because an empty store is at revision 1. A request that
changes nothing leaves the revision alone. Operations raise `RpcRefusal` before they change anything.
Semantics: https://etcd.io/docs/v3.5/learning/api/, verified against a running etcd by the differential tests.

A request that changes very many keys is executed in slices (`slices`). Readers that come in between see the state
before it: ``revision`` moves when the last change is made, and until then every read is a historical one.
"""

from collections.abc import Mapping
from heapq import heapify, heappop
from types import MappingProxyType

from plasmacloud.base.checksum import crc32
from plasmacloud.chainfire.mvcc.compaction import SLICE_KEYS, Compaction
from plasmacloud.chainfire.mvcc.encoding import (
    PREV_KVS_TAG,
    HeaderEncoder,
    bare_header,
    encode_record,
    encode_tombstone,
    kvs_prefix,
    splice_record,
    varint,
)
from plasmacloud.chainfire.mvcc.errors import COMPACTED, FUTURE_REVISION, KEY_NOT_FOUND, LEASE_EXISTS, LEASE_NOT_FOUND
from plasmacloud.chainfire.mvcc.hashing import StateHash
from plasmacloud.chainfire.mvcc.key_index import KeyIndex, bound, take
from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable, SavedLease
from plasmacloud.chainfire.mvcc.plain_txn import PlainTxn, holds
from plasmacloud.chainfire.mvcc.range_query import RangeQuery, is_plain_range, range_end
from plasmacloud.chainfire.mvcc.records import (
    RECORD_BYTES,
    RECORD_ID,
    RECORD_ID_BYTES,
    Records,
    RecordStore,
    end_of,
    record_id,
)
from plasmacloud.chainfire.mvcc.slices import CHUNK_KEYS, CHUNK_RECORDS, Work, finish
from plasmacloud.chainfire.mvcc.txn import execute, plan_txn
from plasmacloud.chainfire.mvcc.watch_hub import WatchHub
from plasmacloud.rpc.proto import kv_pb2, rpc_pb2

FIRST_REVISION = 1
NEVER_COMPACTED = -1
_MARK_BYTES = 64 * 1024
_PUT_RESPONSES = [bytes((0x1A, size + 2, 0x12, size)) for size in range(16)]
"""The prefix of a PutResponse in ``TxnResponse.responses``, by the size of its header."""


class MvccStore:
    """The versions of all keys, and the replies to requests about them.

    ``cluster_id`` and ``member_id`` appear in reply headers.
    """

    def __init__(self, records: RecordStore, *, cluster_id: int, member_id: int) -> None:
        self.index = KeyIndex()
        self.records = Records(records)
        self.header = HeaderEncoder(cluster_id, member_id)
        self.leases = LeaseTable()
        self._leased = self.leases.of_key
        self.revision = FIRST_REVISION
        self.tip = FIRST_REVISION
        """The revision of the newest record: ahead of ``revision`` inside a transaction that has written."""
        self.compact_revision = NEVER_COMPACTED
        self.compaction: Compaction | None = None
        """The pending physical removal of compacted records."""
        self.change_crc = 0
        """CRC-32 over all changes ever applied: equal on all members at the same applied index."""
        self.chunk_keys = CHUNK_KEYS
        """The number of keys after which sliced work can be interrupted."""
        self.loaded_marks: list[tuple[int, int]] = []
        """Samples of (`written_bytes`, revision) for the history that `load` found on disk, the oldest first."""
        self.revision_times: list[tuple[float, int]] = []
        """Samples of (running time, revision) for compaction by age. They are checkpointed, but not replicated."""
        self._loaded_bytes = 0
        self._sub = 0
        self._pins: dict[int, int] = {}
        self.watches = WatchHub(self)

    @property
    def written_bytes(self) -> int:
        """The size of the loaded records and of all changes since. Compaction does not reduce it."""
        return self._loaded_bytes + self.records.added_bytes + RECORD_BYTES * self.records.added_count

    # -- reading ---------------------------------------------------------------------------------------------------

    def open_range(self, request: rpc_pb2.RangeRequest) -> RangeQuery:
        """Begin a Range that is answered in steps. Raises `RpcRefusal`."""
        return RangeQuery(self, request, self.revision)

    def range(self, request: rpc_pb2.RangeRequest) -> bytes:
        """Execute a Range in one go and return the serialized RangeResponse. Raises `RpcRefusal`."""
        reply = self.begin_range(request)
        return reply if isinstance(reply, bytes) else reply.run()

    def begin_range(self, request: rpc_pb2.RangeRequest) -> bytes | RangeQuery:
        """Return the serialized RangeResponse if one slice of work is enough, otherwise the query to continue.

        Raises `RpcRefusal` for a future or compacted revision.
        """
        if self.tip == self.revision and is_plain_range(request):
            return self._newest_of_key(request.key, self.header.field(self.revision))
        query = RangeQuery(self, request, self.revision)
        return query.body() if query.step() else query

    def get_plain(self, key: bytes) -> bytes:
        """Return the serialized RangeResponse for a `plain_get` of a key."""
        if self.tip != self.revision:
            return self.range(rpc_pb2.RangeRequest(key=key))
        return self._newest_of_key(key, self.header.field(self.revision))

    def newest_in_txn(self, request: rpc_pb2.RangeRequest, at: int | None) -> bytes | None:
        """Answer a single-key read of the latest value inside a transaction, or return None if it needs a query.

        A writing transaction sees its own writes. A read-only one sees the state at revision ``at``, and never part of
        another transaction.
        """
        if (at is not None and self.tip != at) or not is_plain_range(request):
            return None
        return self._newest_of_key(request.key, bare_header(self.tip))

    def _newest_of_key(self, key: bytes, header: bytes) -> bytes:
        """Return the RangeResponse for the latest value of one key."""
        record = self.newest_record(key)
        return header if record is None else b"".join((header, kvs_prefix(len(record)), record, b"\x20\x01"))

    def header_field(self, revision: int, inside_txn: bool = False) -> bytes:
        """Return the header field of a reply. Inside a transaction it has only the revision."""
        return bare_header(revision) if inside_txn else self.header.field(revision)

    def behind_newest(self) -> bytes:
        """Return an ID after every existing record and not after any future one."""
        return end_of(self.tip) if self.tip == self.revision else record_id(self.tip, self._sub, False)

    def pin(self, revision: int) -> None:
        """Keep a revision readable: a compaction past it waits until `unpin`."""
        self._pins[revision] = self._pins.get(revision, 0) + 1

    def unpin(self, revision: int) -> None:
        """Release a revision that was pinned with `pin`."""
        left = self._pins[revision] - 1
        if left:
            self._pins[revision] = left
        else:
            del self._pins[revision]

    def newest_record(self, key: bytes) -> bytes | None:
        """Return the stored ``KeyValue`` of a live key, or None."""
        identity = self.index.newest(key)
        return None if identity is None else self.records.get(identity)

    def seen(self, key: bytes, at: int) -> bytes | None:
        """Return the ID of the key's record at revision ``at``, which must be current or pinned."""
        return self.index.newest(key) if self.tip == at else self.index.at(key, bound(at))

    def seen_keys(self, start: bytes, end: bytes, after: bytes | None, at: int) -> list[bytes]:
        """Return the next keys of the range that may have existed at revision ``at``. Check each with `seen`."""
        index = self.index
        walk = index.living if self.tip == at else index.known
        return take(walk(start, end, after=after), self.chunk_keys)

    def read_txn_work(self, request: rpc_pb2.TxnRequest) -> Work[bytes]:
        """Execute a read-only Txn in slices, and return the serialized TxnResponse. Raises `RpcRefusal`.

        Concurrent writes are not visible: everything is read at the starting revision, which is pinned.
        """
        revision = self.revision
        self.pin(revision)
        try:
            plan = yield from plan_txn(self, request, revision)
            return self.header.field(revision) + (yield from execute(self, plan, at=revision))
        finally:
            self.unpin(revision)

    # -- writing ---------------------------------------------------------------------------------------------------

    def put(self, request: rpc_pb2.PutRequest) -> bytes:
        """Apply a Put; return the serialized PutResponse. Raises `RpcRefusal`."""
        lease = request.lease
        if lease and lease not in self.leases:
            raise LEASE_NOT_FOUND()
        body = self.put_part(request)
        self.revision = self.tip
        self._sub = 0
        return self.header.field(self.revision) + body

    def put_plain(self, body: bytes, value_at: int) -> None:
        """Apply a Put that is still encoded; ``value_at`` comes from `plain_put`. Its reply is only the header."""
        key = body[2:value_at]
        if key in self._leased:
            self.leases.attach(key, 0)
        main = self.revision + 1
        if self.compaction is not None and key in self.index.tombstones:
            self.compaction.revived(key)
        identity, create, version = self.index.put(key, main, 0)
        record = splice_record(body, value_at, create, main, version)
        records = self.records
        records.active[identity] = record
        records.active_bytes += len(record)
        self.change_crc = crc32(record, self.change_crc)
        self.revision = self.tip = main

    def apply_plain_txn(self, txn: PlainTxn, want_reply: bool) -> bytes:
        """Apply a `plain_txn` and return the serialized TxnResponse, or nothing unless ``want_reply`` is set."""
        mod_revision, create_revision, version = self.index.numbers(txn[0])
        succeeded = holds(txn, mod_revision, create_revision, version)
        operations = txn[4] if succeeded else txn[5]
        if not want_reply:
            for data, value_at in operations:
                if value_at:
                    self.put_plain(data, value_at)
            return b""
        pieces = [b"", b"\x10\x01" if succeeded else b""]
        header = b""
        for data, value_at in operations:
            if value_at:
                self.put_plain(data, value_at)
                header = bare_header(self.revision)
                pieces.append(_PUT_RESPONSES[len(header)])
                pieces.append(header)
            else:
                header = header or bare_header(self.revision)
                found = self._newest_of_key(data, header)
                size = varint(len(found))
                pieces += (b"\x1a", varint(1 + len(size) + len(found)), b"\x0a", size, found)
        pieces[0] = self.header.field(self.revision)
        return b"".join(pieces)

    def put_part(self, request: rpc_pb2.PutRequest) -> bytes:
        """Apply a put within the current transaction and return its reply without the header.

        Raises `RpcRefusal` if the put needs a previous value and there is none.
        """
        key = request.key
        value = request.value
        lease = request.lease
        reply = b""
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            previous = self.newest_record(key)
            if request.ignore_value or request.ignore_lease:
                if previous is None:
                    raise KEY_NOT_FOUND()
                old = kv_pb2.KeyValue.FromString(previous)
                if request.ignore_value:
                    value = old.value
                if request.ignore_lease:
                    lease = old.lease
            if request.prev_kv and previous is not None:
                reply = kvs_prefix(len(previous)) + previous
        main = self.revision + 1
        if self.compaction is not None and key in self.index.tombstones:
            self.compaction.revived(key)
        identity, create, version = self.index.put(key, main, self._sub)
        if lease or key in self._leased:
            self.leases.attach(key, lease)
        record = encode_record(key, create, main, version, value, lease)
        self._record(identity, record)
        return reply

    def _record(self, identity: bytes, record: bytes) -> None:
        records = self.records
        records.active[identity] = record
        records.active_bytes += len(record)
        self.change_crc = crc32(record, self.change_crc)
        self._sub += 1
        self.tip = self.revision + 1

    def _publish(self, body: bytes) -> bytes:
        """Make the current transaction's writes visible to readers and return its reply."""
        self.revision = self.tip
        self._sub = 0
        return self.header.field(self.revision) + body

    def delete_range(self, request: rpc_pb2.DeleteRangeRequest) -> bytes:
        """Apply a DeleteRange at once; return the serialized DeleteRangeResponse."""
        return finish(self.delete_range_work(request))

    def delete_range_work(self, request: rpc_pb2.DeleteRangeRequest) -> Work[bytes]:
        """Apply a DeleteRange in slices and return the serialized response. No other write may run meanwhile."""
        return self._publish((yield from self.delete_part(request)))

    def delete_part(self, request: rpc_pb2.DeleteRangeRequest) -> Work[bytes]:
        """Delete a range within the current transaction and return the reply without the header."""
        index = self.index
        chunk = min(self.chunk_keys, CHUNK_RECORDS) if request.prev_kv else self.chunk_keys
        deleted, main = 0, self.revision + 1
        end = range_end(request.range_end)
        if end is None:
            keys = [request.key] if request.key in index.live else []
        else:
            keys = take(index.living(request.key, end), chunk)
        previous: list[bytes] = []
        while keys:
            if request.prev_kv:
                previous += self._previous(keys)
            for key in keys:
                self._delete(key, main)
                if key in self._leased:
                    self.leases.attach(key, 0)
            deleted += len(keys)
            if end is None:
                break
            yield len(keys)
            keys = take(index.living(request.key, end), chunk) if len(keys) == chunk else []
        return b"".join((b"\x10", varint(deleted), *previous)) if deleted else b""

    def _delete(self, key: bytes, main: int) -> None:
        """Write a tombstone for a live key."""
        identity = self.index.delete(key, main, self._sub)
        self._record(identity, encode_tombstone(key, main))

    def _previous(self, keys: list[bytes]) -> list[bytes]:
        """Return the keys' records as elements of ``DeleteRangeResponse.prev_kvs``."""
        records = self.records.get_many([self.index.live[key][:RECORD_ID_BYTES] for key in keys])
        return [b"".join((PREV_KVS_TAG, varint(len(record)), record)) for record in records]

    def txn(self, request: rpc_pb2.TxnRequest, *, want_reply: bool = True) -> bytes:
        """Apply a Txn at once, atomically; return the serialized TxnResponse. Raises `RpcRefusal`."""
        return finish(self.txn_work(request, want_reply=want_reply))

    def txn_work(self, request: rpc_pb2.TxnRequest, *, want_reply: bool = True) -> Work[bytes]:
        """Apply a Txn in slices and return the serialized TxnResponse. Raises `RpcRefusal` before changing anything.

        Reads are skipped unless ``want_reply`` is set. No other write may run meanwhile.
        """
        plan = yield from plan_txn(self, request, self.revision)
        return self._publish((yield from execute(self, plan, want_reply=want_reply)))

    # -- leases ----------------------------------------------------------------------------------------------------

    def grant(self, request: rpc_pb2.LeaseGrantRequest, index: int) -> bytes:
        """Apply a LeaseGrant that has an ID and return the serialized LeaseGrantResponse.

        ``index`` is the index of its log entry. Raises `RpcRefusal` if the ID is 0 or in use.
        """
        if not request.ID:
            raise LEASE_NOT_FOUND()
        if request.ID in self.leases:
            raise LEASE_EXISTS()
        self.leases.grant(request.ID, request.TTL, index)
        reply = rpc_pb2.LeaseGrantResponse(ID=request.ID, TTL=request.TTL)
        return self.header.field(self.revision) + reply.SerializeToString()

    def revoke_work(self, lease: Lease | None) -> Work[bytes]:
        """Revoke a lease in slices and return the serialized LeaseRevokeResponse. Raises `RpcRefusal` for None.

        As in etcd, its keys are deleted in one revision, in key order. No other write may run meanwhile; until the last
        slice, readers see the lease with all its keys.
        """
        if lease is None:
            raise LEASE_NOT_FOUND()
        keys = list(lease.keys)
        heapify(keys)  # sort lazily: sorting many keys at once would take several slices
        main = self.revision + 1
        while keys:
            chunk = min(len(keys), self.chunk_keys)
            for _ in range(chunk):
                key = heappop(keys)
                self._delete(key, main)
                del self._leased[key]
            yield chunk
        self.leases.forget(lease.id)
        return self._publish(b"")

    # -- compaction ------------------------------------------------------------------------------------------------

    def compact(self, request: rpc_pb2.CompactionRequest) -> bytes:
        """Compact the history before a revision and return the serialized CompactionResponse. Raises `RpcRefusal`.

        This only makes the history unreadable; `compact_step` removes the records.
        """
        revision = request.revision
        if revision <= self.compact_revision:
            raise COMPACTED()
        if revision > self.revision:
            raise FUTURE_REVISION()
        self.compact_revision = revision
        if self.compaction is None:  # else it runs next: restarting each time would never reach the last keys
            self.compaction = Compaction(revision, self.index, self.records)
        return self.header.field(self.revision)

    @property
    def may_compact(self) -> bool:
        """Whether a compaction is pending, and no query still reads before its revision."""
        compaction = self.compaction
        return compaction is not None and not (self._pins and min(self._pins) < compaction.revision)

    def has_removed(self, revision: int) -> bool:
        """Return whether the records compacted at ``revision`` have been physically removed."""
        return revision <= self.compact_revision and (self.compaction is None or revision < self.compaction.revision)

    def compact_step(self, budget: int = SLICE_KEYS) -> bool:
        """Run one slice of the pending compaction and return whether it is complete.

        While a query still reads before the compacted revision, this does nothing and returns False.
        """
        if self.compaction is None:
            return True
        if not self.may_compact:
            return False
        if self.compaction.step(budget):
            done, self.compaction = self.compaction.revision, None
            if done < self.compact_revision:
                self.compaction = Compaction(self.compact_revision, self.index, self.records)
        return self.compaction is None

    # -- loading and checking --------------------------------------------------------------------------------------

    def load(
        self,
        revision: int,
        compact_revision: int,
        compaction_pending: bool,
        change_crc: int,
        leases: Mapping[int, SavedLease] = MappingProxyType({}),
    ) -> None:
        """Rebuild the index and leases from the record store, which holds a checkpoint taken at ``revision``.

        ``leases`` is the checkpoint's `LeaseTable.saved`.
        """
        assert self.revision == FIRST_REVISION, "only a new store can be loaded"
        attached: dict[bytes, int] = {}
        load = self.index.load
        parse = kv_pb2.KeyValue.FromString
        last = b""
        mark_at = 0
        for identity, record in self.records.stored():
            if self._loaded_bytes >= mark_at:
                mark_at = self._loaded_bytes + _MARK_BYTES
                if (main := RECORD_ID.unpack(identity)[0]) >= compact_revision:
                    self.loaded_marks.append((self._loaded_bytes, main))
            self._loaded_bytes += len(record) + RECORD_BYTES
            kv = parse(record)
            load(kv.key, identity, kv.create_revision, kv.version)
            if kv.lease:
                attached[kv.key] = kv.lease
            elif attached:
                attached.pop(kv.key, None)
            last = identity
            self.records.kept_before += 1
        self.index.load_done()
        self.leases.load(leases, attached)
        assert not last or RECORD_ID.unpack(last)[0] <= revision
        self.revision = self.tip = revision
        self.compact_revision = compact_revision
        self.change_crc = change_crc
        if compaction_pending:
            self.compaction = Compaction(compact_revision, self.index, self.records)

    def state_hash(self, revision: int = 0) -> bytes:
        """Compute a `StateHash` in one go, reading every record. Raises `RpcRefusal` for an unreadable revision."""
        whole = StateHash(self, revision)
        while not whole.step():
            pass
        return whole.digest()
