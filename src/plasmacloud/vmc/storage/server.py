"""The storage server: watches the records, and executes for each VM the steps that `replication.steps` chooses.

Each VM has its own task, so that a failover never waits for another VM's disk.
"""

import asyncio
import functools
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TypeVar

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError
from plasmacloud.client.mirror import Mirror
from plasmacloud.client.ops import Compare, Txn, delete, mod_revision, put
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import (
    COPIES,
    DRAINS,
    EXPORTS,
    OWNERS,
    REPORTS,
    SERVERS,
    VMS,
    Copies,
    DiskServer,
    Export,
    Owner,
    VmSpec,
    decode_record,
    disk_name,
    encode_record,
)
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.daemon import DaemonError, StorageDaemon
from plasmacloud.vmc.storage.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.disk import Disk, Pool
from plasmacloud.vmc.storage.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.registration import Registration
from plasmacloud.vmc.storage.replication.peer_probe import PeerProbes
from plasmacloud.vmc.storage.replication.relocation import DiskMoves
from plasmacloud.vmc.storage.replication.steps import Commit, PoolView, Step, next_step
from plasmacloud.vmc.storage.settings import PoolSettings
from plasmacloud.vmc.storage.shared_directory import watch_lock
from plasmacloud.vmc.storage.steps import Vm, Write
from plasmacloud.vmc.storage.tls import address_of, log_hosts_without_certificates

_STORE_RETRY_S = 0.2
_LOOK_S = 1.0
_PAUSE_WITHIN_S = 2.0
_SETTLE_S = 5.0
_COPIES_AT_ONCE = 8
_FLUSH_S = 5.0
_RENEW_S = 3600.0
_FORGET_S = 600.0
"""The interval at which dirty bitmaps are cleared, which keeps the resync after a short outage small."""

log = get_logger("pool")
Record = TypeVar("Record", VmSpec, Owner, Export, Copies)


class PoolServer:
    """Serves the pool ``name`` from its directory. ``address`` is where hosts reach the NBD server."""

    def __init__(
        self,
        client: Client,
        name: str,
        address: str,
        files: PoolDirectory,
        qemu: Qemu,
        daemon: StorageDaemon,
        host: str = "",
        settings: PoolSettings | None = None,
    ) -> None:
        self._settings = settings or PoolSettings()
        self._client = client
        self._name = name
        self._address = address
        self._daemon = daemon
        self._wake = asyncio.Event()
        self._pool = Pool(files, qemu, daemon, self._mark_due)
        self._server = files.server_name()
        self._registration = Registration(
            client, name, self._server, address, files, tls=daemon.tls.required, host=host
        )
        self._servers = f"{SERVERS}{name}/"
        self._probes = PeerProbes(self._link_changed, daemon.tls)
        self._errors = ErrorThrottle("read the store")
        self._disks = self._pool.disks
        self._mirror: Mirror | None = None
        # by key: the revision, and the record or None if deleted
        self._written: dict[str, tuple[int, Export | Copies | None]] = {}
        self._working: dict[str, asyncio.Task[None]] = {}  # by VM
        self._due: set[str] = set()  # VMs to check next
        self._deleted: dict[str, list[str]] = {}  # by VM: keys of deleted disks that still have replicas
        self._looked_at: Mapping[str, KeyValue] = {}
        self._reader = InventoryReader()
        self._moves = DiskMoves(self._reader.read({}), replica_status_in({}))
        self._moving = ""  # the disk that may move now
        self._moves_at = 0.0  # when to move it even if its guest has not paused
        self._all_at = 0.0  # when to check all VMs again

    async def run(self) -> None:
        """Serve until cancelled. Raises `PlasmaError` if the server cannot start."""
        notes = self._pool.files.notes()
        for note in notes.values():
            disk = Disk(self._pool, note)
            self._disks[disk.name] = disk
        await self._daemon.start()
        try:
            await self._reopen()
            log.info(
                "serving disks", pool=self._name, address=self._address, disks=len(notes), qemu=str(self._pool.qemu)
            )
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._registration.run())
                tasks.create_task(self._keep_daemon())
                tasks.create_task(self._follow())
                tasks.create_task(self._forget_old_changes())
                tasks.create_task(self._flush_copies())
                if self._pool.files.shared:
                    tasks.create_task(watch_lock(self._pool.files))
                if self._daemon.tls.required:
                    tasks.create_task(log_hosts_without_certificates(self._client))
                    tasks.create_task(self._renew_certificate())
        finally:
            await cancel_all(*self._working.values())
            for disk in self._disks.values():
                await disk.leave()
            await self._probes.close()
            if self._pool.mirrors.busy:
                await self._daemon.kill()  # A graceful stop would wait for a peer that may be taking over.
            else:
                await self._daemon.stop()
            for problem in await asyncio.gather(
                *(disk.flush() for disk in self._disks.values()), return_exceptions=True
            ):
                if problem is not None:
                    log.warning("cannot sync a replica at shutdown", problem=str(problem))

    async def copy_disk(self, name: str, target: Path, alive: Callable[[], Awaitable[None]]) -> bool:
        """Copy a disk with `Disk.copy_to`, or return False if another server should do so. Raises `PlasmaError`."""
        stored = (await self._client.get(COPIES + name)).first
        copies = None if stored is None else decode_record(stored.value, Copies)
        if name not in self._disks or (
            copies and self._server != (copies.replica if copies.in_sync else copies.server)
        ):
            return False
        if not await self._disks[name].copy_to(target, alive):
            return False
        # If the roles have changed, the copy may be incomplete.
        return (await self._client.get(COPIES + name)).first == stored

    async def _keep_daemon(self) -> None:
        """Restart the storage daemon whenever it exits, and reopen its exports."""
        while True:
            await self._daemon.ended.wait()
            log.warning("the storage daemon exited; restarting it", said=self._daemon.last_log_line())
            try:
                await self._daemon.start()
            except PlasmaError as error:
                log.error("the storage daemon cannot be started", problem=str(error))
                await asyncio.sleep(_LOOK_S)
                continue
            await self._reopen()
            self._all_at = 0.0
            self._wake.set()

    async def _renew_certificate(self) -> None:
        """Restart the daemon after a certificate renewal, because QEMU reads the certificate only once.

        Guests stall for a second or two, so a random delay keeps the servers from restarting together.
        """
        while True:
            await asyncio.sleep(random.uniform(_RENEW_S / 2, _RENEW_S))
            if self._daemon.certificate_is_old:
                log.info("certificate replaced; restarting the storage daemon")
                await self._daemon.kill()

    async def _forget_old_changes(self) -> None:
        while True:
            await asyncio.sleep(_FORGET_S)
            try:
                await self._pool.mirrors.forget_old_changes()
            except DaemonError as error:
                log.warning(
                    "cannot clear the dirty bitmaps; the next resync will transfer more data", problem=str(error)
                )

    async def _flush_copies(self) -> None:
        """Sync secondary replicas periodically, so that a takeover does not have to sync much for a guest."""
        while True:
            await asyncio.sleep(_FLUSH_S)
            for disk in tuple(self._disks.values()):
                await disk.copy.flush()

    async def _reopen(self) -> None:
        await asyncio.gather(*(disk.reopen() for disk in self._disks.values()))

    # -- watching the store -----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Check the VMs whenever a record changes."""
        while True:
            try:
                async with self._client.mirror(
                    [VMS, OWNERS, EXPORTS, COPIES, DRAINS, REPORTS, self._servers]
                ) as mirror:
                    self._mirror = mirror
                    self._errors.succeeded()
                    while True:
                        self._wake.clear()
                        revision = mirror.revision
                        self._look(mirror)
                        await self._change(mirror, revision)
            except ClientError as error:
                self._errors.failed(error)
                await asyncio.sleep(_STORE_RETRY_S)

    async def _change(self, mirror: Mirror, revision: int) -> None:
        """Wait until there may be something to do."""
        waits = [
            asyncio.ensure_future(mirror.changed(revision, _LOOK_S)),
            asyncio.ensure_future(self._wake.wait()),
        ]
        try:
            done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for wait in done:
                wait.result()
        finally:
            await cancel_all(*waits)

    def _look(self, mirror: Mirror) -> None:
        """Start a task for each VM that needs a step. Changed VMs are checked at once, and all VMs periodically."""
        if not self._registration.held.is_set():
            self._all_at = 0.0
            return
        view, now = mirror.view, time.monotonic()
        servers = self._alive()
        if now >= self._all_at or servers != self._probes.addresses:
            self._probes.follow(servers)
            self._all_at = now + _LOOK_S
            self._due = {_vm_of(key) for key in view if key.startswith((OWNERS, COPIES))}
        else:
            self._due.update(_vm_of(key) for key, kv in view.items() if self._looked_at.get(key) is not kv)
        if view is not self._looked_at:
            self._deleted = _deleted(view)
            self._moves = DiskMoves(self._reader.read(view), replica_status_in(view))
            if (turn := self._moves.turn(self._name)) != self._moving:
                self._due.update(_vm_of(COPIES + disk) for disk in (turn, self._moving) if disk)
                self._moving, self._moves_at = turn, now + _PAUSE_WITHIN_S
        due, self._due, self._looked_at = self._due, set(), view
        for name in due:
            if name not in self._working and any(self._next(vm) is not None for vm in self._vms(name)):
                task = asyncio.create_task(self._work(name))
                self._working[name] = task
                task.add_done_callback(functools.partial(self._worked, name))

    def _mark_due(self, name: str) -> None:
        self._due.add(name)
        self._wake.set()

    def _worked(self, name: str, task: asyncio.Task[None]) -> None:
        del self._working[name]
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("internal error in the task of a disk", vm=name, exc_info=error)
        self._mark_due(name)

    def _link_changed(self, server: str, up: bool) -> None:
        if not up:
            self._pool.mirrors.break_off(server)
        self._all_at = 0.0
        self._wake.set()

    def _alive(self) -> dict[str, str]:
        """Return the addresses of the pool's other live servers, by name."""
        view = self._mirror.view if self._mirror is not None else {}
        found = (_decode(kv.value, DiskServer) for key, kv in view.items() if key.startswith(self._servers))
        others = (other for other in found if isinstance(other, DiskServer) and other.name != self._server)
        return {other.name: address_of(other) for other in others if not other.stands_in_for}

    def _vms(self, name: str) -> list[Vm]:
        """Return the VM, and deleted VMs of the same name that still have replicas."""
        owner = self._read(OWNERS + name, Owner)
        vms = []
        if owner is not None:
            spec, export = self._read(VMS + name, VmSpec), self._read(EXPORTS + name, Export)
            copies = self._read(COPIES + disk_name(name, owner.uuid), Copies)
            vms.append(Vm(name=name, spec=spec, owner=owner, export=export, copies=copies))
        for key in self._deleted.get(name, ()):
            copies = self._read(key, Copies)
            if copies is not None and (owner is None or owner.uuid != copies.uuid):
                vms.append(Vm(name=name, copies=copies))
        return vms

    def _read(self, key: str, kind: type[Record]) -> Record | None:
        """Return a record, including this server's own write if the watch has not delivered it yet.

        An undecodable record is None, so that nothing is done for its VM.
        """
        revision, written = self._written.get(key, (0, None))
        if self._mirror is None or revision > self._mirror.revision:
            assert written is None or isinstance(written, kind)
            return written
        found = self._mirror.view.get(key)
        record = None if found is None else _decode(found.value, kind)
        assert record is None or isinstance(record, kind)
        return record

    def _as_seen(self, key: str) -> Compare:
        """Return a compare that holds while the record is the one that `_read` returns."""
        revision, written = self._written.get(key, (0, None))
        if self._mirror is None or revision > self._mirror.revision:
            return mod_revision(key) == (0 if written is None else revision)
        found = self._mirror.view.get(key)
        return mod_revision(key) == (0 if found is None else found.mod_revision)

    # -- executing steps --------------------------------------------------------------------------------------------

    def _disk(self, vm: Vm) -> Disk | None:
        """Return the VM's disk, or None if the VM has no owner or an invalid disk name."""
        if vm.disk is None:
            return None
        disk = self._disks.get(vm.disk)
        if disk is None:
            try:
                disk = self._disks[vm.disk] = Disk(self._pool, DiskMetadata(vm=vm.name, uuid=vm.uuid))
            except ConfigError:
                return None
        return disk

    def _next(self, vm: Vm) -> Step | None:
        disk = self._disk(vm)
        return None if disk is None else next_step(vm, disk.state(), disk.copy.state(), self._view(vm))

    def _view(self, vm: Vm) -> PoolView:
        return PoolView(
            name=self._server,
            pool=self._name,
            address=self._address,
            tls=self._daemon.tls.required,
            leads=self._registration.leads,
            alive=self._probes.addresses,
            linked=self._probes.up,
            settled=self._registration.held_s >= _SETTLE_S,
            copying=self._pool.mirrors.copying >= _COPIES_AT_ONCE,
            ranks=self._moves.ranks(vm.copies)
            if vm.copies and (vm.disk == self._moving or not vm.copies.in_sync)
            else {},
            may_move=vm.disk == self._moving,
            guest_is_idle=self._moves.is_still(vm.name) or time.monotonic() > self._moves_at,
        )

    async def _work(self, name: str) -> None:
        """Execute steps until nothing is left to do for this VM."""
        began = time.perf_counter()
        while True:
            busy = next((vm for vm in self._vms(name) if self._next(vm) is not None), None)
            disk = None if busy is None else self._disk(busy)
            if disk is None:
                return
            async with disk.lock:
                vm = next((vm for vm in self._vms(name) if vm.disk == disk.name), None)
                step = None if vm is None else self._next(vm)
                if vm is None or step is None:
                    continue
                if isinstance(step, Write):
                    await self._write(vm, step.export, began)
                elif isinstance(step, Commit):
                    await self._commit(vm, disk, step)
                else:
                    await disk.do(step, vm.owner.generation if vm.owner is not None else 0)

    async def _write(self, vm: Vm, export: Export, began: float) -> None:
        """Publish an export, but only while this server is the primary. A replaced server's record proves no fence."""
        if await self._put(EXPORTS + vm.name, export, self._as_seen(f"{COPIES}{vm.disk}")) and export.name:
            took_ms = round((time.perf_counter() - began) * 1000, 1)
            log.info("opened the NBD export of a disk", export=export.name, closed=",".join(export.closed), ms=took_ms)

    async def _commit(self, vm: Vm, disk: Disk, step: Commit) -> None:
        key, copies = COPIES + disk.name, step.copies
        seen = [self._as_seen(key), *([self._as_seen(OWNERS + vm.name)] if step.takes_over else [])]
        if not await self._put(key, copies if copies.holders else None, *seen):
            return
        disk.copy.committed(copies, mine=copies.server == self._server)
        if copies.server == self._server and step.takes_over:
            log.warning(
                "taking over as the primary of a disk", disk=disk.name, epoch=copies.epoch, before=copies.before
            )
        elif step.takes_over:
            log.info(
                "handing the primary role of a disk to another server",
                disk=disk.name,
                epoch=copies.epoch,
                to=copies.server,
            )
        elif copies.in_sync:
            log.info("the secondary replica is in sync", disk=disk.name, epoch=copies.epoch, server=copies.replica)

    async def _put(self, key: str, record: Export | Copies | None, *seen: Compare) -> bool:
        """Write a record conditionally.

        False means that it failed or has an unknown outcome; the next check decides.
        """
        write = delete(key) if record is None else put(key, encode_record(record))
        try:
            answer = await self._client.txn(Txn().when(*seen).then(write))
        except ClientError as error:
            log.warning("cannot write a record to the store; retrying", key=key, problem=str(error))
            await asyncio.sleep(_STORE_RETRY_S)
            return False
        if not answer.succeeded:
            if self._mirror is not None:
                await self._mirror.reached(answer.header.revision, _LOOK_S)
            return False
        self._written[key] = (answer.header.revision, record)
        return True


def _deleted(view: Mapping[str, KeyValue]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for key, kv in view.items():
        copies = _decode(kv.value, Copies) if key.startswith(COPIES) else None
        if isinstance(copies, Copies) and copies.deleted:
            found.setdefault(copies.vm, []).append(key)
    return found


def _vm_of(key: str) -> str:
    """Return the name of the VM that a key belongs to."""
    name = key.rpartition("/")[2]
    return name.rpartition("-")[0] if key.startswith(COPIES) else name


@functools.lru_cache(maxsize=10_000)
def _decode(value: bytes, kind: type[msgspec.Struct]) -> msgspec.Struct | None:
    try:
        return decode_record(value, kind)  # type: ignore[type-var]
    except msgspec.MsgspecError as error:
        log.warning("cannot decode a record in the store", kind=kind.__name__, problem=str(error))
        return None
