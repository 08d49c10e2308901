"""Conversion of an etcd database into a ChainFire snapshot, for a new cluster that continues its revisions.

Both store one ``KeyValue`` record per change, under its revision. So keys keep their revisions and versions, the
history back to the last compaction can be read and watched, and leases keep their keys. Users keep their passwords, and
roles their permissions.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Self

import msgspec

from plasmacloud.chainfire.auth.records import from_etcd
from plasmacloud.chainfire.mvcc.encoding import encode_record, encode_tombstone
from plasmacloud.chainfire.mvcc.records import record_id
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import NEWEST, state_format
from plasmacloud.chainfire.state.state_meta import META_NAME, StateMeta, mark_of_state
from plasmacloud.client.transfer.etcd_file import EtcdFile, EtcdRecord
from plasmacloud.raft_storage.pinned_state import seal
from plasmacloud.raft_storage.record_store import DEFAULT_PIN_S, Sealed
from plasmacloud.raft_storage.snapshot import write_snapshot

_INDEX: Final = 1
"""The nominal log index of all converted data."""
_NO_CLUSTER: Final = 0


def convert_etcd(source: Path, snapshot: Path) -> None:
    """Convert an etcd database into a snapshot file. Raises `NotEtcd` or `StorageError`."""
    with EtcdFile(source) as file:
        write_snapshot(_Records(file), snapshot, cluster_id=_NO_CLUSTER, describe=mark_of_state)


def _users(file: EtcdFile) -> bytes:
    users, roles = list(file.users()), list(file.roles())
    if not users and not roles:
        return b""
    return from_etcd(enabled=file.has_users, revision=file.users_revision, users=users, roles=roles).encode()


class _Records:
    """An adapter that presents an etcd database as the source of a snapshot."""

    age_s = 0.0

    def __init__(self, file: EtcdFile) -> None:
        self.path = file.path
        self._file = file
        self.records = sum(1 for _ in self._kept())

    @contextmanager
    def pin(self, *, max_age_s: float = DEFAULT_PIN_S) -> Iterator[Self]:
        """Yield the records. The file does not change, so there is nothing to pin."""
        yield self

    def meta(self) -> Mapping[str, bytes]:
        file = self._file
        state = StateMeta(
            format=state_format(NEWEST),
            applied_index=_INDEX,
            applied_term=1,
            revision=file.revision,
            compact_revision=file.compact_revision,
            compaction_pending=file.compact_revision > 0,  # etcd may have stopped in the middle of it
            change_crc=0,
            sessions={},
            cluster=ClusterState(_NO_CLUSTER, version=NEWEST).encode(),
            leases={lease: (ttl_s, _INDEX) for lease, ttl_s in sorted(file.leases.items())},
            users=_users(file),
        )
        return {META_NAME: msgspec.msgpack.encode(state)}

    def chunks(self, size_bytes: int) -> Iterator[list[Sealed]]:
        chunk: list[Sealed] = []
        size = 0
        for record in self._kept():
            identity = record_id(record.revision, record.sub, record.is_deletion)
            sealed = seal(identity, self._encoded(record))
            chunk.append((identity, sealed))
            size += len(sealed)
            if size >= size_bytes:
                yield chunk
                chunk, size = [], 0
        if chunk:
            yield chunk

    def _kept(self) -> Iterator[EtcdRecord]:
        """Yield the records, skipping tombstones of compacted keys, which etcd keeps at the compaction revision."""
        known: set[bytes] = set()
        for record in self._file.records():
            if not record.is_deletion:
                known.add(record.kv.key)
            elif record.kv.key not in known:
                continue
            yield record

    def _encoded(self, record: EtcdRecord) -> bytes:
        kv = record.kv
        if record.is_deletion:
            return encode_tombstone(kv.key, record.revision)
        lease = 0 if record.is_newest and kv.lease not in self._file.leases else kv.lease
        return encode_record(kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.value, lease)
