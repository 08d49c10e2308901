"""The data of an etcd member as a file: ``member/snap/db`` of its data directory, or what `etcdctl snapshot save` makes
of it, which ends with a hash.

In the file every change since the last compaction is a record under its revision.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self

from google.protobuf.message import DecodeError

from plasmacloud.client import types
from plasmacloud.rpc.proto import auth_pb2, kv_pb2
from plasmacloud.storage.bbolt import BboltFile, DamagedBbolt, NotBbolt, Value

_HASH_BYTES: Final = 32
_SECTOR_BYTES: Final = 512
_REVISION_BYTES: Final = 17
"""Of a record's name: the revision, a ``_``, and the number within that revision; a ``t`` behind it: deleted."""


class EtcdRecord(NamedTuple):
    """A change. ``sub``: its number within the revision. Of a deletion ``kv`` has the key only.

    ``is_newest``: it says how the key is in the end.
    """

    revision: int
    sub: int
    is_deletion: bool
    kv: kv_pb2.KeyValue
    is_newest: bool


class NotEtcd(NotBbolt):
    """The file is no database of etcd."""


class EtcdFile:
    """Open for reading. Use it in a ``with``.

    Raises `NotEtcd` for any other file, `DamagedBbolt` for one that is incomplete or was altered.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._file = BboltFile(path)
        except NotBbolt as error:
            raise NotEtcd(f"{path} is no database of etcd", hint=_hint(path)) from error
        try:
            self._buckets = self._file.buckets()
            if b"key" not in self._buckets or b"meta" not in self._buckets:
                raise NotEtcd(f"{path} is a database (bbolt), but not one of etcd 3", hint=_hint(path))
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
        """How many keys there are."""
        return len(self._living)

    def __iter__(self) -> Iterator[types.KeyValue]:
        """The keys in order, with their values."""
        for key in sorted(self._living):
            yield types.key_value(kv_pb2.KeyValue.FromString(self._file[self._living[key]]))

    def records(self) -> Iterator[EtcdRecord]:
        """All changes that are left, in their order."""
        for name, value in self._items(b"key"):
            kv = kv_pb2.KeyValue.FromString(self._file[value])
            revision, sub = int.from_bytes(name[:8], "big"), int.from_bytes(name[9:_REVISION_BYTES], "big")
            yield EtcdRecord(revision, sub, len(name) > _REVISION_BYTES, kv, self._living.get(kv.key) == value)

    @property
    def compact_revision(self) -> int:
        """What was before it is forgotten, or about to be; -1: nothing."""
        return max(self._compactions(), default=-1)

    @property
    def has_users(self) -> bool:
        """Whether etcd asked clients for a password."""
        return any(name == b"authEnabled" and self._file[value] == b"\1" for name, value in self._items(b"auth"))

    @property
    def users_revision(self) -> int:
        """How often users and roles were changed."""
        revisions = [self._file[value] for name, value in self._items(b"auth") if name == b"authRevision"]
        return max((int.from_bytes(revision, "big") for revision in revisions), default=1)

    def users(self) -> Iterator[auth_pb2.User]:
        """With the hashes of their passwords."""
        for _, value in self._items(b"authUsers"):
            yield auth_pb2.User.FromString(self._file[value])

    def roles(self) -> Iterator[auth_pb2.Role]:
        """And what they permit."""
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
                raise DamagedBbolt(f"{self.path} is damaged: the hash at its end is that of other data")
        return True

    def _read_keys(self) -> tuple[int, dict[bytes, Value]]:
        """The newest revision, and where the newest record of each living key is."""
        living: dict[bytes, Value] = {}
        revision = 1
        for name, value in self._items(b"key"):
            if len(name) < _REVISION_BYTES:
                raise DamagedBbolt(f"{self.path}: a record without a revision")
            try:
                key = kv_pb2.KeyValue.FromString(self._file[value]).key
            except DecodeError as error:
                raise DamagedBbolt(f"{self.path}: the record {name.hex()} cannot be read") from error
            revision = int.from_bytes(name[:8], "big")
            if len(name) > _REVISION_BYTES:
                living.pop(key, None)
            else:
                living[key] = value
        # Where the newest change was a deletion, it may be compacted away.
        return max(revision, *self._compactions(), 1), living

    def _compactions(self) -> Iterator[int]:
        for name, value in self._items(b"meta"):
            if name in (b"finishedCompactRev", b"scheduledCompactRev"):
                yield int.from_bytes(self._file[value][:8], "big")

    def _read_leases(self) -> Iterator[tuple[int, int]]:
        """(id, seconds that it was granted for)."""
        for _, value in self._items(b"lease"):
            fields = _integers(self._file[value])
            yield fields.get(1, 0), fields.get(2, 0)


def is_etcd_file(path: Path) -> bool:
    """Whether it looks like one: a quick look, not an examination."""
    try:
        with BboltFile(path) as file:
            return b"key" in file.buckets()
    except (NotBbolt, DamagedBbolt, OSError):
        return False


def _integers(message: bytes) -> dict[int, int]:
    """The fields of a protobuf message that has nothing but integers: ``leasepb.Lease`` is one."""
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
                return "it is a snapshot of ChainFire: see `plasma chainfire snapshot restore --help`"
    except OSError:
        pass
    return "give what `etcdctl snapshot save` has written, or member/snap/db of a member that is stopped"
