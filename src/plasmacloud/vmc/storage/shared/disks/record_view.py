"""A storage server's view of the store: the watched records, its own writes, and conditional writes."""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final, NamedTuple, TypeVar

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError
from plasmacloud.client.mirror import Mirror
from plasmacloud.client.ops import Compare, Txn, delete, mod_revision, put
from plasmacloud.client.types import KeyValue
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS, Owner, VmSpec, decode_record
from plasmacloud.vmc.model.storage_records import Copies, Export, disk_name
from plasmacloud.vmc.storage.shared.disks.steps import Vm

RETRY_S: Final = 0.2
_CATCH_UP_S: Final = 1.0

log = get_logger("pool")
Record = TypeVar("Record", bound=msgspec.Struct)
Written = Export | Copies | VmSpec | None
BeforeWrite = Callable[[str, object, Iterable[Compare]], Awaitable[None]]


class _OwnWrite(NamedTuple):
    rollbacks: int
    revision: int
    record: Written


class RecordView:
    """Reads from ``mirror``, which the server sets whenever it has begun to watch the store."""

    def __init__(self, client: Client, before_write: BeforeWrite | None) -> None:
        self._before_write = before_write
        self.mirror: Mirror | None = None
        self._client = client
        self._written: dict[str, _OwnWrite] = {}  # by key
        self._deleted: dict[str, list[str]] = {}  # by VM: keys of deleted disks that still have replicas
        self._renamed: dict[str, list[str]] = {}  # by original name: the present names
        self._indexed: dict[str, Copies] = {}  # by key: the records of those disks

    def index(self, view: Mapping[str, KeyValue], changed: Iterable[str]) -> None:
        """Find the deleted disks and the renamed VMs in a view whose ``changed`` keys are new."""
        for key in (key for key in changed if key.startswith(COPIES)):
            self._indexed.pop(key, None)
            if (copies := decoded(view.get(key), Copies)) and (copies.deleted or copies.original_name):
                self._indexed[key] = copies
        self._deleted, self._renamed = {}, {}
        for key, copies in sorted(self._indexed.items()):
            if copies.deleted:
                self._deleted.setdefault(copies.vm, []).append(key)
            if copies.original_name:
                self._renamed.setdefault(copies.original_name, []).append(copies.vm)

    def with_new_names(self, names: set[str]) -> set[str]:
        """Add the VMs that once had these names. A disk, and the key of its record, tell only the original name."""
        return names.union(*(self._renamed.get(name, ()) for name in names))

    def vms(self, name: str) -> list[Vm]:
        """Return the VM, and deleted VMs of the same name that still have replicas."""
        owner = self._read(OWNERS + name, Owner)
        vms = []
        if owner is not None:
            spec, export = self._read(VMS + name, VmSpec), self._read(EXPORTS + name, Export)
            disk = spec.disk if spec is not None and spec.uuid == owner.uuid else disk_name(name, owner.uuid)
            copies = self._read(COPIES + disk, Copies)
            vms.append(Vm(name=name, spec=spec, owner=owner, export=export, copies=copies))
        for key in self._deleted.get(name, ()):
            copies = self._read(key, Copies)
            if copies is not None and (owner is None or owner.uuid != copies.uuid):
                vms.append(Vm(name=name, copies=copies))
        return vms

    def copies(self, key: str) -> Copies | None:
        return self._read(key, Copies)

    def as_seen(self, key: str) -> Compare:
        """Return a compare that holds while the record is the one that `vms` returns."""
        if (own := self._undelivered(key)) is not None:
            return mod_revision(key) == (0 if own.record is None else own.revision)
        stored = self.mirror.current.get(key) if self.mirror else None
        return mod_revision(key) == (0 if stored is None else stored.mod_revision)

    async def put(self, key: str, record: Written, *seen: Compare) -> bool:
        """Write or delete a record conditionally. False means that it failed or has an unknown outcome."""
        # This server's own writes keep the unknown fields, so the mirror has them even if it lacks such a write.
        stored = None if self.mirror is None or isinstance(record, Export) else self.mirror.current.get(key)
        write = delete(key) if record is None else put(key, rewrite(stored, record))
        if self._before_write is not None:
            await self._before_write(key, record, seen)
        earlier = self._written.get(key)
        try:
            answer = await self._client.txn(Txn().when(*seen).then(write))
            if earlier is not None and answer.header.revision < earlier.revision:
                self._client.timeline.report(earlier.rollbacks, earlier.revision)  # The watch may not have seen it.
            if not answer.succeeded and self.mirror is not None:
                await self.mirror.reached(answer.header.revision, _CATCH_UP_S)
        except ClientError as error:
            log.warning("cannot write a record to the store; retrying", key=key, problem=str(error))
            await asyncio.sleep(RETRY_S)
            return False
        own = _OwnWrite(self._client.timeline.rollbacks, answer.header.revision, record)
        if answer.succeeded and (key not in self._written or own[:2] > self._written[key][:2]):
            self._written[key] = own
        return answer.succeeded

    def _undelivered(self, key: str) -> _OwnWrite | None:
        """Return this server's last write of a key if it is newer than the mirror."""
        own, mirror = self._written.get(key), self.mirror
        return own if own and (mirror is None or own[:2] > (mirror.rollbacks, mirror.revision)) else None

    def _read(self, key: str, kind: type[Record]) -> Record | None:
        """Return a record, including this server's own write if the watch has not delivered it yet.

        An undecodable record is None, so that nothing is done for its VM.
        """
        if (own := self._undelivered(key)) is not None:
            assert own.record is None or isinstance(own.record, kind)
            return own.record
        return decoded(self.mirror.current.get(key), kind) if self.mirror else None


def decoded(stored: KeyValue | None, kind: type[Record]) -> Record | None:
    """Return a stored record, or None if it is missing or undecodable."""
    record = None if stored is None else _decode(stored.value, kind)
    assert record is None or isinstance(record, kind)
    return record


def vm_of(key: str) -> str:
    """Return the name of the VM that a key belongs to. For a disk, that is the original name."""
    name = key.rpartition("/")[2]
    return name.rpartition("-")[0] if key.startswith(COPIES) else name


@functools.lru_cache(maxsize=10_000)
def _decode(value: bytes, kind: type[msgspec.Struct]) -> msgspec.Struct | None:
    try:
        return decode_record(value, kind)  # type: ignore[type-var]
    except msgspec.MsgspecError as error:
        log.warning("cannot decode a record in the store", kind=kind.__name__, problem=str(error))
        return None
