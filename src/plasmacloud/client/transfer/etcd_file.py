"""Reader for etcd databases: ``member/snap/db``, or the output of `etcdctl snapshot save`, which appends a hash.

The file stores every change since the last compaction as a record keyed by its revision.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self

from google.protobuf.message import DecodeError

from plasmacloud.client import types
from plasmacloud.raft_storage.bbolt import BboltFile, DamagedBbolt, NotBbolt, Value
from plasmacloud.rpc.proto import auth_pb2, kv_pb2

_HASH_BYTES: Final = 32
_SECTOR_BYTES: Final = 512
_REVISION_BYTES: Final = 17
"""The length of a record key: revision, ``_`` and sub-revision. A trailing ``t`` marks a tombstone."""


class EtcdRecord(NamedTuple):
    """One change to a key. For a deletion, ``kv`` holds only the key.

    ``sub`` is the position within the revision. ``is_newest`` marks the record that holds the key's current value.
    """

    revision: int
    sub: int
    is_deletion: bool
    kv: kv_pb2.KeyValue
    is_newest: bool


class NotEtcd(NotBbolt):
    """The file is not an etcd database."""


class EtcdFile:
    """An etcd database file, opened read-only. Use it as a context manager.

    Raises `NotEtcd` for any other kind of file, and `DamagedBbolt` if the file is truncated or corrupt.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._file = BboltFile(path)
        except NotBbolt as error:
            raise NotEtcd(f"{path} is not an etcd database", hint=_hint(path)) from error
        try:
            self._buckets = self._file.buckets()
            if b"key" not in self._buckets or b"meta" not in self._buckets:
                raise NotEtcd(f"{path} is a bbolt file, but not an etcd 3 database", hint=_hint(path))
            self.has_hash = self._check_hash()
            self.revision, self._living = self._read_keys()
            self.leases = dict(self._read_leases())
        except BaseException:
            self._file.__exit__(None, None, None)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.__exit__(kind, error, trace)

    def __len__(self) -> int:
        """Return the number of live keys."""
        return len(self._living)

    def __iter__(self) -> Iterator[types.KeyValue]:
        """Yield the live key-value pairs in key order."""
        for key in sorted(self._living):
            yield types.key_value(kv_pb2.KeyValue.FromString(self._file[self._living[key]]))

    def records(self) -> Iterator[EtcdRecord]:
        """Yield all changes in the file in revision order."""
        for name, value in self._items(b"key"):
            kv = kv_pb2.KeyValue.FromString(self._file[value])
            revision, sub = int.from_bytes(name[:8], "big"), int.from_bytes(name[9:_REVISION_BYTES], "big")
            yield EtcdRecord(revision, sub, len(name) > _REVISION_BYTES, kv, self._living.get(kv.key) == value)

    @property
    def compact_revision(self) -> int:
        """The latest finished or scheduled compaction revision, or -1 if there is none."""
        return max(self._compactions(), default=-1)

    @property
    def has_users(self) -> bool:
        """Whether authentication was enabled."""
        return any(name == b"authEnabled" and self._file[value] == b"\1" for name, value in self._items(b"auth"))

    @property
    def users_revision(self) -> int:
        """The auth revision, which counts changes to users and roles."""
        revisions = [self._file[value] for name, value in self._items(b"auth") if name == b"authRevision"]
        return max((int.from_bytes(revision, "big") for revision in revisions), default=1)

    def users(self) -> Iterator[auth_pb2.User]:
        """Yield the users, including their password hashes."""
        for _, value in self._items(b"authUsers"):
            yield auth_pb2.User.FromString(self._file[value])

    def roles(self) -> Iterator[auth_pb2.Role]:
        """Yield the roles with their permissions."""
        for _, value in self._items(b"authRoles"):
            yield auth_pb2.Role.FromString(self._file[value])

    def _items(self, bucket: bytes) -> Iterator[tuple[bytes, Value]]:
        return self._file.items(self._buckets[bucket]) if bucket in self._buckets else iter(())

    def _check_hash(self) -> bool:
        size_bytes = self.path.stat().st_size
        if size_bytes % _SECTOR_BYTES != _HASH_BYTES:
            return False
        digest = hashlib.sha256()
        with self.path.open("rb") as file:
            left = size_bytes - _HASH_BYTES
            while data := file.read(min(left, 1 << 20)):
                digest.update(data)
                left -= len(data)
            if file.read() != digest.digest():
                raise DamagedBbolt(f"{self.path} is damaged: its trailing hash does not match its contents")
        return True

    def _read_keys(self) -> tuple[int, dict[bytes, Value]]:
        """Return the latest revision and the location of each live key's latest record."""
        living: dict[bytes, Value] = {}
        revision = 1
        for name, value in self._items(b"key"):
            if len(name) < _REVISION_BYTES:
                raise DamagedBbolt(f"{self.path} is damaged: a record has no revision")
            try:
                key = kv_pb2.KeyValue.FromString(self._file[value]).key
            except DecodeError as error:
                raise DamagedBbolt(f"{self.path}: cannot decode record {name.hex()}") from error
            revision = int.from_bytes(name[:8], "big")
            if len(name) > _REVISION_BYTES:
                living.pop(key, None)
            else:
                living[key] = value
        # If the latest change was a deletion, compaction may have removed its record.
        return max(revision, *self._compactions(), 1), living

    def _compactions(self) -> Iterator[int]:
        for name, value in self._items(b"meta"):
            if name in (b"finishedCompactRev", b"scheduledCompactRev"):
                yield int.from_bytes(self._file[value][:8], "big")

    def _read_leases(self) -> Iterator[tuple[int, int]]:
        """Yield the ID and granted TTL, in seconds, of each lease."""
        for _, value in self._items(b"lease"):
            fields = _integers(self._file[value])
            yield fields.get(1, 0), fields.get(2, 0)


def is_etcd_file(path: Path) -> bool:
    """Return whether the file looks like an etcd database, without verifying it."""
    try:
        with BboltFile(path) as file:
            return b"key" in file.buckets()
    except (NotBbolt, DamagedBbolt, OSError):
        return False


def _integers(message: bytes) -> dict[int, int]:
    """Decode a protobuf message that has only integer fields, such as ``leasepb.Lease``."""
    fields: dict[int, int] = {}
    numbers: list[int] = []
    number = shift = 0
    for byte in message:
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            numbers.append(number)
            number = shift = 0
    for tag, value in zip(numbers[::2], numbers[1::2], strict=False):
        fields[tag >> 3] = value
    return fields


def _hint(path: Path) -> str:
    try:
        with path.open("rb") as file:
            if file.read(8) == b"PLASMSNP":
                return "this is a ChainFire snapshot; see `plasma chainfire snapshot restore --help`"
    except OSError:
        pass
    return "use a file written by `etcdctl snapshot save`, or member/snap/db of a stopped member"
