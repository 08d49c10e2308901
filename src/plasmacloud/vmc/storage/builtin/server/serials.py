"""Detects replicas whose files have gone back in time, as after a stale RAID member or a restored machine.

While a replica is being written, its server raises a serial number in its metadata every few seconds, and then reports
that number to the store. A replica that starts with a lower number than the reported one has lost writes. A restored
store has lower numbers than the replicas, so it never accuses one.

Conversely, the server keeps a *receipt* with the revision of its last report. Only this server writes that key, so an
older revision of it shows that the store has gone back in time while the server was down.
"""

import asyncio
import contextlib
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.store_identity import (
    StoreIdentity,
    mark_rollback,
    read_identity,
)
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.files.directory import read_json
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.workers import in_thread

SERIALS: Final = store_keys.VMC + "serials/v1/"
"""The prefix of each server's serial numbers, by disk."""
_INTERVAL_S: Final = 10.0
_RECEIPT_BYTES: Final = 512
_KEPT_STORES: Final = 8
_STAMP_S: Final = 2.0
"""How long to wait for one replica to store its serial number, because its drive may hang."""

log = get_logger("pool")


class _Receipt(NamedTuple):
    identity: StoreIdentity
    revision: int
    earlier: tuple[StoreIdentity, ...] = ()  # the stores from before a restore, to which the operator may return


class Serials:
    """The serial numbers of the ``disks`` of one server."""

    def __init__(
        self, client: Client, server: str, disks: Mapping[str, DiskHandle], receipt: Path | None = None
    ) -> None:
        self._receipt = receipt
        self._stores: list[StoreIdentity] = []
        self._saving: asyncio.Task[None] | None = None
        self._client, self._key, self._disks = client, SERIALS + server, disks
        self._reported: dict[str, int] | None = None
        self._modified_ns: dict[str, int] = {}
        self._stamping: dict[str, asyncio.Task[None]] = {}
        self.unchecked: dict[str, int] = {}
        """The reported serial numbers of the replicas that `check` found unloaded. These replicas take no step yet."""

    async def check(self) -> None:
        """Mark each replica as suspect whose serial number is lower than the one in the store.

        Only the first successful call acts. Raises `ClientError` and ``OSError``.
        """
        if self._reported is not None:
            return
        stored, reported = (await self._client.get(self._key)).first, dict[str, int]()
        with contextlib.suppress(msgspec.MsgspecError):
            reported = msgspec.json.decode(stored.value if stored else b"{}", type=dict[str, int])
        await self._check_receipt(stored.mod_revision if stored else 0)
        self.unchecked = dict(reported)
        await self._check_loaded()
        self._reported = reported

    async def _check_receipt(self, stored_revision: int) -> None:
        if self._receipt is None or (receipt := await in_thread(read_json, self._receipt, _Receipt)) is None:
            return
        self._stores = [*receipt.earlier, receipt.identity]
        if stored_revision < receipt.revision:
            log.warning("the store has lost records since this server last ran")
            await mark_rollback(self._client, *self._stores)

    async def _save_receipt(self, path: Path, revision: int) -> None:
        with contextlib.suppress(ClientError, OSError):  # An older receipt is still true.
            identity = await read_identity(self._client)
            earlier = tuple(each for each in self._stores if each.cluster_id != identity.cluster_id)[-_KEPT_STORES:]
            self._stores = [*earlier, identity]
            await in_thread(_overwrite, path, msgspec.json.encode(_Receipt(identity, revision, earlier)))

    async def _check_loaded(self) -> None:
        loading = {name for name, disk in self._disks.items() if not disk.incarnation}
        behind = [name for name, serial in self._local().items() if serial < self.unchecked.get(name, 0)]
        records = (await read_replica_status(self._client, with_trash=True)).copies if behind else {}
        for name in behind:
            log.error("the files of a replica are older than they were before this server stopped", disk=name)
            is_replicated = name in records and len(records[name].holders) > 1  # Otherwise nothing newer exists.
            if is_replicated and name in self._disks:
                await self._disks[name].run(Disk.distrust, self.unchecked[name])
        self.unchecked = {name: serial for name, serial in self.unchecked.items() if name in loading}

    async def run(self) -> None:
        """Advance the numbers until cancelled."""
        while True:
            await asyncio.sleep(_INTERVAL_S)
            await self.advance()

    async def advance(self) -> None:
        """Give a new number to each replica that was written since the last call, and report the numbers."""
        if self._reported is None:
            return
        if self.unchecked:
            with contextlib.suppress(ClientError, OSError):  # The next call checks them.
                await self._check_loaded()
        # The time keeps the numbers rising after all replicas were deleted, whose numbers a store backup may have.
        serial = max([int(time.time()), *self._reported.values(), *self._local().values()]) + 1
        for name, disk in tuple(self._disks.items()):
            if name in self.unchecked:  # A new number would hide that it has gone back.
                continue
            if name not in self._stamping:
                task = self._stamping[name] = asyncio.create_task(self._advance_disk(name, disk, serial))
                if (await asyncio.wait({task}, timeout=_STAMP_S))[0]:
                    task.result()
        if (serials := self._local() | self.unchecked) != self._reported:
            with contextlib.suppress(ClientError):  # The next call reports them.
                done = await self._client.put(self._key, msgspec.json.encode(serials))
                self._reported = serials
                if self._receipt and (self._saving is None or self._saving.done()):
                    self._saving = asyncio.create_task(self._save_receipt(self._receipt, done.header.revision))
                    await asyncio.wait({self._saving}, timeout=_STAMP_S)

    async def _advance_disk(self, name: str, disk: DiskHandle, serial: int) -> None:
        try:
            with contextlib.suppress(OSError):  # The data path and the drive's test report a failing drive.
                self._modified_ns[name] = await disk.run(_stamp, serial, self._modified_ns.get(name, 0))
        finally:
            del self._stamping[name]

    def _local(self) -> dict[str, int]:
        serials = {name: disk.file_status().metadata.serial for name, disk in self._disks.items() if not disk.is_blank}
        return {name: serial for name, serial in serials.items() if serial}


def _overwrite(path: Path, content: bytes) -> None:
    """Replace a receipt within one sector, so that a power cut leaves the old or the new one."""
    data = content.ljust(_RECEIPT_BYTES)
    SharedFile(path, create=True).write(0, len(data), data)


async def _stamp(disk: Disk, serial: int, stamped_ns: int) -> int:
    """Store a serial number if the volumes were written, and return the new sum of their modification times.

    ``stamped_ns`` is the previous sum. The latest time alone would hide writes after the clock was set back.
    """
    paths, files = disk.volumes().values(), disk.replica.files
    modified_ns = await in_thread(lambda: sum(path.stat().st_mtime_ns for path in paths))
    if modified_ns == stamped_ns or files.metadata.serial >= serial:  # It may have been recreated meanwhile.
        return stamped_ns
    await in_thread(files.write_serial, serial)
    return modified_ns if files.metadata.serial == serial else stamped_ns
