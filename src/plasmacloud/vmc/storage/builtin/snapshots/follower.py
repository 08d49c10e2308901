"""Watches the records of snapshots, and executes the steps that `steps` chooses for this server."""

import asyncio
import collections
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError, KeyValue, Txn, delete, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.records import COPIES, SERVERS, VMS, Copies, VmSpec
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots, is_rollback_pending
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.shared.disks.snapshot_steps import Commit, Fetch, Remove, Step, find_uses, next_step
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import delete_abandoned
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint, open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, ReadSnapshot
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, copy_volume

_LOOK_S: Final = 2.0
_PAUSE_S: Final = 0.05
"""The least time between two passes, which keeps a burst of changes from starving a failover."""
_FETCHES_AT_ONCE: Final = 2

log = get_logger("pool")
Record = TypeVar("Record", VmSpec, Copies)


class SnapshotFollower:
    """Keeps the snapshots of ``server`` in step with their records. ``has_replica`` takes the name of a disk."""

    def __init__(
        self,
        client: Client,
        pool: str,
        server: str,
        files: SnapshotFiles,
        peers: Peers,
        has_replica: Callable[[str], bool],
    ) -> None:
        self._client = client
        self._pool = pool
        self._server = server
        self._files = files
        self._peers = peers
        self._has_replica = has_replica
        self._servers = f"{SERVERS}{pool}/"
        self._users = collections.Counter[str]()  # by snapshot ID
        self._releases = 0
        self._wake = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._fetches = asyncio.Semaphore(_FETCHES_AT_ONCE)
        self._errors: dict[str, ErrorThrottle] = {}
        self._retry_at: dict[str, float] = {}
        self._sweeping: dict[str, asyncio.Task[None]] = {}  # by snapshot ID

    @contextlib.contextmanager
    def in_use(self, snapshot_id: str) -> Iterator[None]:
        """Take no step for a snapshot while its files are being written or sent."""
        self._users[snapshot_id] += 1
        try:
            yield
        finally:
            self._users -= collections.Counter([snapshot_id])
            self._releases += 1
            self._wake.set()

    @contextlib.asynccontextmanager
    async def writing(self, snapshot_id: str, disk: str) -> AsyncIterator[None]:
        """Create a draft for the block to fill, and publish it unless the block fails. Raises `OSError`."""
        with self.in_use(snapshot_id):
            if sweep := self._sweeping.get(snapshot_id):
                await asyncio.wait([sweep])
            try:
                await asyncio.to_thread(self._files.begin, snapshot_id, disk)
                yield
                await asyncio.to_thread(self._files.publish, snapshot_id)
            finally:
                await asyncio.to_thread(self._files.discard, snapshot_id)

    async def run(self) -> None:
        """Follow until cancelled. The records of VMs are watched only while there is a snapshot."""
        try:
            while True:
                try:
                    await self._follow([SNAPSHOTS], while_any=False)
                    await self._follow([SNAPSHOTS, VMS, COPIES, self._servers], while_any=True)
                except ClientError:  # The storage server logs that the store is unreachable.
                    await asyncio.sleep(_LOOK_S)
        finally:
            await cancel_all(*self._tasks, *self._sweeping.values())

    async def _follow(self, prefixes: list[str], *, while_any: bool) -> None:
        async with self._client.mirror(prefixes) as mirror:
            decoded: object = None
            idle_with: object = None  # the files with which the decoded view called for no step
            while True:
                self._wake.clear()
                releases, revision, view = self._releases, mirror.revision, mirror.view
                if is_new := view is not decoded:
                    decoded, idle_with = view, None
                    snapshots = decode_snapshots(kv for key, kv in view.items() if key.startswith(SNAPSHOTS))
                if bool(snapshots) != while_any:
                    return
                try:
                    self._sweep(await asyncio.to_thread(self._files.drafts))
                    stored = await asyncio.to_thread(self._files.stored, {each.id: each.sizes for each in snapshots})
                except OSError as error:
                    log.warning("cannot list the snapshots", problem=str(error))
                else:
                    # After a release, files may have changed during the listing.
                    if releases == self._releases and stored != idle_with:
                        is_idle = self._look(view, [each for each in snapshots if each.pool == self._pool], stored)
                        idle_with = stored if is_idle else None
                if is_new:
                    await self._clear_rollbacks(view)
                await delete_abandoned(self._client, (each for each in snapshots if each.pool == self._pool))
                await asyncio.sleep(_PAUSE_S)
                waits = [asyncio.ensure_future(each) for each in (mirror.changed(revision), self._wake.wait())]
                try:
                    await asyncio.wait(waits, timeout=_LOOK_S, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    await cancel_all(*waits)

    def _sweep(self, drafts: list[str]) -> None:
        """Start to delete the drafts that nobody is writing. They remain if a drive fails during their deletion."""

        async def discard(snapshot_id: str) -> None:
            try:
                await asyncio.to_thread(self._files.discard, snapshot_id)
            finally:
                del self._sweeping[snapshot_id]

        for snapshot_id in drafts:
            if snapshot_id not in self._users and snapshot_id not in self._sweeping:
                self._sweeping[snapshot_id] = asyncio.create_task(discard(snapshot_id))

    def _look(
        self, view: Mapping[str, KeyValue], snapshots: list[Snapshot], stored: Mapping[str, tuple[str, frozenset[str]]]
    ) -> bool:
        """Start the steps that are due, and return whether nothing can become due until a record or a file changes."""
        is_idle = True
        uses = find_uses(snapshots, _records(view, VMS, VmSpec), _records(view, COPIES, Copies))
        alive = {key.removeprefix(self._servers) for key in view if key.startswith(self._servers)}
        for snapshot in snapshots:
            volumes = stored[snapshot.id][1] if snapshot.id in stored else None
            if (step := next_step(snapshot, uses[snapshot.id], self._server, volumes, alive)) is not None:
                is_idle = False
                self._start(snapshot.id, step, snapshot, view[snapshot.key].mod_revision)
        recorded = {key.rpartition("/")[2] for key in view if key.startswith(SNAPSHOTS)}
        for snapshot_id, (disk, _) in stored.items():
            # The store may have been restored to an earlier time, so the files stay for as long as the disk does.
            if snapshot_id not in recorded and not self._has_replica(disk):
                self._start(snapshot_id, Remove(), None, 0)
        return is_idle and recorded.issuperset(stored)

    async def _clear_rollbacks(self, view: Mapping[str, KeyValue]) -> None:
        """Remove finished rollback requests from the VMs' specs."""
        done = {each.disk: each.restored for each in _records(view, COPIES, Copies) if each.server == self._server}
        for spec in _records(view, VMS, VmSpec):
            is_done = spec.rollback and not is_rollback_pending(spec.rollback, done.get(spec.disk, ""))
            if is_done and (stored := view.get(key := VMS + spec.name)):
                cleared = rewrite(stored, msgspec.structs.replace(spec, rollback=""))
                await self._client.txn(Txn().when(mod_revision(key) == stored.mod_revision).then(put(key, cleared)))

    def _start(self, snapshot_id: str, step: Step, snapshot: Snapshot | None, revision: int) -> None:
        if snapshot_id in self._users or time.monotonic() < self._retry_at.get(snapshot_id, 0.0):
            return
        stack = contextlib.ExitStack()
        stack.enter_context(self.in_use(snapshot_id))
        task = asyncio.create_task(self._execute(snapshot_id, step, snapshot, revision))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: stack.close())

    async def _execute(self, snapshot_id: str, step: Step, snapshot: Snapshot | None, revision: int) -> None:
        try:
            if isinstance(step, Commit) and snapshot is not None:
                key = snapshot.key
                stored = (await self._client.get(key)).first
                write = delete(key) if step.snapshot is None else put(key, rewrite(stored, step.snapshot))
                await self._client.txn(Txn().when(mod_revision(key) == revision).then(write))
            elif isinstance(step, Fetch) and snapshot is not None:
                await self._fetch(snapshot)
            elif snapshot is not None or not await self._is_recorded(snapshot_id):
                await asyncio.to_thread(self._files.remove, snapshot_id)
                log.info("deleted a snapshot", snapshot=snapshot_id)
        except (PlasmaError, OSError) as error:
            self._errors.setdefault(snapshot_id, ErrorThrottle(f"replicate the snapshot {snapshot_id}")).failed(
                str(error)
            )
            self._retry_at[snapshot_id] = time.monotonic() + _LOOK_S
        else:
            if self._retry_at.pop(snapshot_id, None) is not None:
                self._errors.pop(snapshot_id).succeeded()

    async def _is_recorded(self, snapshot_id: str) -> bool:
        """Ask the store itself, because the mirror may lag behind the record that ends an import."""
        stored = await self._client.get(SNAPSHOTS, prefix=True, keys_only=True)
        return any(each.key.endswith(f"/{snapshot_id}".encode()) for each in stored)

    async def _fetch(self, snapshot: Snapshot) -> None:
        async def copy(place: ImageEndpoint) -> None:
            async with open_volumes(place, ReadSnapshot(id=snapshot.id)) as source:
                if source.sizes != snapshot.sizes:
                    raise ImageRefused(f"the files on {place.server} are incomplete")
                for volume, path in paths.items():
                    await copy_volume(source, volume, path, CopyProgress())

        if not snapshot.holders:
            raise ImageRefused("no server has it any more")
        async with self.writing(snapshot.id, snapshot.disk), self._fetches:
            paths = await asyncio.to_thread(self._files.allocate, snapshot.id, snapshot.disk, snapshot.sizes)
            await self._peers.fetch(copy, among=snapshot.holders)
        log.info("copied a snapshot from another server", disk=snapshot.disk, snapshot=snapshot.name)


def _records(view: Mapping[str, KeyValue], prefix: str, kind: type[Record]) -> list[Record]:
    found = (_decode(kv.value, kind) for key, kv in view.items() if key.startswith(prefix))
    return [record for record in found if isinstance(record, kind)]


@functools.lru_cache(maxsize=10_000)
def _decode(value: bytes, kind: type[msgspec.Struct]) -> msgspec.Struct | None:
    try:
        return msgspec.json.decode(value, type=kind)
    except msgspec.MsgspecError:
        return None
