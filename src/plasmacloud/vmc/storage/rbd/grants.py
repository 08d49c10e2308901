"""Lets the guests of this host keep running without the store. `plasmacloud.vmc.model.grants` explains grants.

Any server can fence a disk in Ceph, so the promise is written to the disk's record, and only while the guest's
generation is open. The compare-and-swap that closes the generation therefore sees the last promise, and that fence is
complete only `PROMISE_S` later. The disk itself does not depend on this wait, because the blocklist protects it.
"""

import asyncio
import contextlib
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.grants import PROMISE_S, GrantReply, GrantRequest, Instance
from plasmacloud.vmc.storage.shared.ceph.disk_record import Change, DiskRecord, Fenced, update_record
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.workers import in_thread

_REPLY_S = 1.0


async def expiry_of(promise: int) -> Change:
    """Wait until a promise has expired, and return the change that removes it unless it has been renewed."""
    await asyncio.sleep(PROMISE_S)
    return lambda record: replace(record, promise=0) if record.promise == promise else record


class Grants:
    """Answers the keeper. ``disk_of`` returns an instance's disk if the store ``store_id`` last assigned it here."""

    def __init__(self, ceph: Ceph, store_id: int, disk_of: Callable[[Instance], str | None]) -> None:
        self._ceph, self._store_id, self._disk_of = ceph, store_id, disk_of
        self._writing: set[str] = set()
        self._expiring: dict[str, asyncio.Task[None]] = {}

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Reply to one line of JSON. A record that Ceph is slow to write costs no other guest its grant."""
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            request = msgspec.json.decode(await asyncio.wait_for(reader.readline(), _REPLY_S), type=GrantRequest)
            vms = {asyncio.create_task(self.grant(instance)): instance.vm for instance in request.instances}
            done, _ = await asyncio.wait(vms, timeout=_REPLY_S)
            writer.write(msgspec.json.encode(GrantReply("ceph", {vms[task]: () for task in done if task.result()})))

    async def grant(self, instance: Instance) -> bool:
        def promise(record: DiskRecord) -> DiskRecord:
            # A restored store may have given the same generation to another host.
            if (record.open_generation, record.store_id) != (instance.generation, self._store_id):
                raise Fenced("the generation is closed")
            return replace(record, promise=record.revision + 1)

        if (disk := self._disk_of(instance)) is None or disk in self._writing:
            return False
        self._writing.add(disk)
        try:
            record = await in_thread(update_record, self._ceph, disk, promise)
        except PlasmaError:
            return False
        finally:
            self._writing.remove(disk)
        if disk in self._expiring:
            self._expiring[disk].cancel()
        self._expiring[disk] = asyncio.create_task(self._expire(disk, record.promise))
        return True

    async def _expire(self, disk: str, promise: int) -> None:
        with contextlib.suppress(PlasmaError):  # The next fence then waits needlessly.
            await in_thread(update_record, self._ceph, disk, await expiry_of(promise))
        del self._expiring[disk]
