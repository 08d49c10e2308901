"""Watches the records of snapshots, and executes the steps that `steps` chooses for this server."""

import asyncio
import contextlib
import errno
import os
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.records import COPIES, SERVERS, VMS, VmSpec
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.engine.pacing import Pacer, RateLimit
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import (
    FETCH,
    SnapshotFiles,
    UploadState,
    similar_files,
    volume_path,
)
from plasmacloud.vmc.storage.builtin.images.fetching import fetch_volume
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.builtin.settings import LOOK_S
from plasmacloud.vmc.storage.builtin.snapshots.change_filter import ChangeFilter
from plasmacloud.vmc.storage.shared.disks.record_view import Record, decoded
from plasmacloud.vmc.storage.shared.disks.snapshot_steps import (
    Commit,
    Fetch,
    Remove,
    Step,
    find_uses,
    is_uncopied,
    next_step,
)
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import delete_abandoned, lease_of
from plasmacloud.vmc.storage.shared.disks.usage import Usage
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint, open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, ReadSnapshot

_FOREIGN_S: Final = 60.0
"""The longest delay of a pass over the changes that concern only other servers."""
_PAUSE_S: Final = 0.05
"""The least time between two passes, which keeps a burst of changes from starving a failover."""
_FETCHES_AT_ONCE: Final = 2
_REST_FACTOR: Final = 10
"""A copy that has run out of space rests for this multiple of its duration."""

log = get_logger("pool")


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
        limit: RateLimit | None = None,
    ) -> None:
        self.uncopied: tuple[str, ...] = ()
        self.limit = limit or RateLimit(0)
        self._urgent: set[str] = set()  # the IDs of the snapshots for which a rollback or a clone waits
        self._client = client
        self._pool = pool
        self._server = server
        self._files = files
        self._peers = peers
        self._has_replica = has_replica
        self._servers = f"{SERVERS}{pool}/"
        self._users = Usage()
        self.in_use = self._users.using
        """Takes no step for a snapshot while its files are being written or sent."""
        self._writers: set[str] = set()  # the IDs of the snapshots whose draft has a writer
        self._awaits_clones = False  # whether a clone, which may be on any server, still needs a local snapshot
        self._tasks: set[asyncio.Task[None]] = set()
        self._errors: dict[str, ErrorThrottle] = {}
        self._retry_at: dict[str, float] = {}
        self._sweeping: dict[str, asyncio.Task[None]] = {}  # by snapshot ID

    def is_in_use(self, snapshot_id: str) -> bool:
        return snapshot_id in self._users or snapshot_id in self._sweeping

    @contextlib.asynccontextmanager
    async def writing(self, snapshot_id: str, disk: str, *, resumes: bool = False) -> AsyncIterator[None]:
        """Create a draft for the block to fill, and publish it unless the block fails. Raises `OSError`.

        A second writer gets `ImageRefused`. It would replace the draft, which the first would then publish unfinished.
        """
        if snapshot_id in self._writers:
            raise ImageRefused(f"the snapshot {snapshot_id} is already being written on {self._server}")
        self._writers.add(snapshot_id)
        with self.in_use(snapshot_id), contextlib.ExitStack() as stack:
            stack.callback(self._writers.remove, snapshot_id)
            if sweep := self._sweeping.get(snapshot_id):
                await asyncio.wait([sweep])
            try:
                if not resumes:
                    await asyncio.to_thread(self._files.begin, snapshot_id, disk)
                yield
                await asyncio.to_thread(self._files.publish, snapshot_id)
            finally:
                await asyncio.to_thread(self._files.abandon, snapshot_id)

    async def run(self) -> None:
        """Execute snapshot steps until cancelled. The VMs' records are watched only while a snapshot exists."""
        try:
            while True:
                try:
                    await self._follow([SNAPSHOTS], while_any=False)
                    await self._follow([SNAPSHOTS, VMS, COPIES, self._servers], while_any=True)
                except ClientError:  # The storage server logs that the store is unreachable.
                    await asyncio.sleep(LOOK_S)
        finally:
            await cancel_all(*self._tasks, *self._sweeping.values())

    async def _follow(self, prefixes: list[str], *, while_any: bool) -> None:
        async with self._client.mirror(prefixes) as mirror:
            mirror.subscribe(changes := ChangeFilter(self._server, mirror.current, self._has_replica))
            idle_with: object = None  # the files with which the previous view called for no step
            foreign_due_at = 0.0
            while True:
                self._users.cleanup_due.clear()
                releases = self._users.releases
                is_due = changes.is_due() or idle_with is None or time.monotonic() >= foreign_due_at
                if changes.has_changed and is_due:
                    changes.has_changed = changes.is_urgent = False
                    view, idle_with, foreign_due_at = mirror.view, None, time.monotonic() + _FOREIGN_S
                    snapshots = decode_snapshots(kv for key, kv in view.items() if key.startswith(SNAPSHOTS))
                    sizes, live = {it.id: it.sizes for it in snapshots}, {it.id for it in snapshots if not it.deleted}
                    temporary = [it for it in snapshots if it.pool == self._pool and lease_of(it.name)]
                if bool(snapshots) != while_any:
                    return
                try:
                    self._sweep(await asyncio.to_thread(self._files.drafts, live))
                    stored = await asyncio.to_thread(self._files.stored, sizes)
                except OSError as error:
                    log.warning("cannot list the snapshots", problem=str(error))
                else:
                    # After a release, files may have changed during the listing.
                    if releases == self._users.releases and stored != idle_with:
                        if changes.has_changed and not is_due:  # A step needs the latest records.
                            idle_with = None
                            continue
                        is_idle = self._look(view, [each for each in snapshots if each.pool == self._pool], stored)
                        idle_with = stored if is_idle else None
                await delete_abandoned(self._client, temporary)
                await asyncio.sleep(_PAUSE_S)
                changes.wants_all = not while_any or idle_with is None or self._awaits_clones
                await run_until_first_ends(changes.wait(LOOK_S), self._users.cleanup_due.wait())

    def _sweep(self, drafts: list[str]) -> None:
        """Start to delete the drafts that have no writer. Such drafts remain when a drive fails during a deletion."""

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
        self._files.drives.snapshots = snapshots
        self._urgent = {name for name, it in uses.items() if it.rollback or self._server in it.cloners}
        self._awaits_clones = any(it.cloners for name, it in uses.items() if name in stored)
        uncopied = {it.disk for it in snapshots if self._server in it.holders and is_uncopied(it, uses[it.id], alive)}
        self.uncopied, missing = tuple(sorted(uncopied)), []
        for snapshot in snapshots:
            volumes = stored[snapshot.id][1] if snapshot.id in stored else None
            if (step := next_step(snapshot, uses[snapshot.id], self._server, volumes, alive)) is not None:
                is_idle = False
                if isinstance(step, Fetch) and snapshot.id not in self._urgent:
                    missing.append(snapshot)
                else:
                    self._start(snapshot.id, step, snapshot, view[snapshot.key])
        if not any(it.joining == self._server and it.server in alive for it in _records(view, COPIES, Copies)):
            self._fetch_in_turn(missing)  # Replicas get the space and the bandwidth first.
        recorded = {key.rpartition("/")[2] for key in view if key.startswith(SNAPSHOTS)}
        for snapshot_id, (disk, _) in stored.items():
            # The store may have been restored to an earlier time, so the files stay for as long as the disk does.
            if snapshot_id not in recorded and not self._has_replica(disk):
                self._start(snapshot_id, Remove(), None, None)
        return is_idle and recorded.issuperset(stored)

    def _fetch_in_turn(self, missing: list[Snapshot]) -> None:
        """Fetch each disk's snapshots one at a time, newest first, so that each can share the blocks of the last."""
        busy = {each.disk for each in missing if each.id in self._users}
        for snapshot in reversed(missing):
            if snapshot.disk not in busy and len(busy) < _FETCHES_AT_ONCE:
                self._start(snapshot.id, Fetch(), snapshot, None)
                if snapshot.id in self._users:
                    busy.add(snapshot.disk)

    def _start(self, snapshot_id: str, step: Step, snapshot: Snapshot | None, stored: KeyValue | None) -> None:
        if snapshot_id not in self._users and time.monotonic() >= self._retry_at.get(snapshot_id, 0.0):
            self.start_job(snapshot_id, self._execute(snapshot_id, step, snapshot, stored))

    def start_job(self, snapshot_id: str, job: Coroutine[object, object, None]) -> None:
        """Run a job in the background. Its snapshot is in use from now on."""
        stack = contextlib.ExitStack()
        stack.enter_context(self.in_use(snapshot_id))
        task = asyncio.create_task(job)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: stack.close())

    async def _execute(self, snapshot_id: str, step: Step, snapshot: Snapshot | None, stored: KeyValue | None) -> None:
        began = time.monotonic()
        try:
            if isinstance(step, Commit) and snapshot is not None:
                await swap_record(self._client, snapshot.key, stored, step.snapshot)
            elif isinstance(step, Fetch) and snapshot is not None:
                await self._fetch(snapshot)
            elif snapshot is not None or not await self._is_recorded(snapshot_id):
                await asyncio.to_thread(self._files.remove, snapshot_id)
                log.info("deleted a snapshot", snapshot=snapshot_id)
        except (PlasmaError, OSError) as error:
            self._errors.setdefault(snapshot_id, ErrorThrottle(f"replicate the snapshot {snapshot_id}")).failed(
                str(error)
            )
            now, is_full = time.monotonic(), isinstance(error, OSError) and error.errno == errno.ENOSPC
            self._retry_at[snapshot_id] = now + LOOK_S + (_REST_FACTOR * (now - began) if is_full else 0)
        else:
            if self._retry_at.pop(snapshot_id, None) is not None:
                self._errors.pop(snapshot_id).succeeded()

    async def _is_recorded(self, snapshot_id: str) -> bool:
        """Return whether a snapshot has a record. This reads the store, because the watch may lag behind an import."""
        stored = await self._client.get(SNAPSHOTS, prefix=True, keys_only=True)
        return any(each.key.endswith(f"/{snapshot_id}".encode()) for each in stored)

    async def _fetch(self, snapshot: Snapshot) -> None:
        async def copy(endpoint: ImageEndpoint) -> None:
            async with open_volumes(endpoint, ReadSnapshot(id=snapshot.id)) as source:
                if source.sizes != snapshot.sizes:
                    raise ImageRefused(f"the files on {endpoint.server} are incomplete")
                for volume, path in (await asyncio.to_thread(self._open_draft, snapshot)).items():
                    similar = similar_files(self._files.path(snapshot.id, volume), self._files.drives.snapshots)
                    await fetch_volume(source, volume, path, similar, rest_s)

        def rest_s(size_bytes: int) -> float:
            return 0.0 if snapshot.id in self._urgent else pacer.pause_s(size_bytes)

        if not snapshot.holders:
            raise ImageRefused("no server has it any more")
        pacer = Pacer(self.limit)
        async with self.writing(snapshot.id, snapshot.disk, resumes=True):
            try:
                await self._peers.fetch(copy, among=snapshot.holders)
            except OSError:  # The drive is full or failing.
                await asyncio.to_thread(self._files.discard, snapshot.id)
                raise
        log.info("copied a snapshot from another server", disk=snapshot.disk, snapshot=snapshot.name)

    def _open_draft(self, snapshot: Snapshot) -> dict[str, Path]:
        """Return the files of an interrupted fetch, or else new ones."""
        files, state = self._files, UploadState(FETCH, dict(snapshot.sizes), 0)
        if files.uploads().get(snapshot.id) != state:
            may_be_linked = snapshot.single_use or (snapshot.is_upload and not snapshot.is_patch)
            files.begin(snapshot.id, "" if may_be_linked else snapshot.disk)
            live = {name: volume_path(files.directory.parent, snapshot.disk, name) for name in snapshot.sizes}
            live = {name: path for name, path in live.items() if os.path.lexists(path)}
            for name, path in files.allocate(snapshot.id, snapshot.disk, snapshot.sizes, live).items():
                SharingCopy(path, snapshot.sizes[name]).sync()
            files.record_upload(snapshot.id, state)
        return {name: data_path(files.path(snapshot.id, name, draft=True)) for name in snapshot.sizes}


def _records(view: Mapping[str, KeyValue], prefix: str, kind: type[Record]) -> list[Record]:
    return [record for key, kv in view.items() if key.startswith(prefix) and (record := decoded(kv, kind))]
