"""Each kind of resumable work, with its production code on real files, in this process. See `resumption`."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import ClassVar

import drive_rig
import site_rig
from disk_rig import DISK, METADATA, open_files
from resumption import NAMES, read_sectors, sectors_of

from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.services import differences
from plasmacloud.backup.services.vms import save_volumes
from plasmacloud.backup.services.volume_upload import VolumeUpload
from plasmacloud.base.address import Address
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.model.snapshots import MASK_PREFIX, Snapshot, new_snapshot_id
from plasmacloud.vmc.model.storage_records import volume_export_name
from plasmacloud.vmc.service.snapshots.upload import upload_snapshot
from plasmacloud.vmc.storage.builtin.disk import rollback
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.disk.receiver import Receiver
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.moment import parse_checkpoint
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.replication import resync, staged_resync
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.builtin.snapshots.importing import UploadPromises, find_upload, receive_snapshot
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES
from plasmacloud.vmc.storage.shared.images import protocol
from plasmacloud.vmc.storage.shared.images.connection import Connection, ConnectionLost, ImageEndpoint, open_volumes
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import FileSource
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S, wait_until

_BUILTIN = "vmc.storage.builtin"


class Work:
    """Work on the guest's ``group``. `attempt` continues it, and `result` reads what it has produced."""

    scaled: ClassVar = {}
    """The constants that are scaled down, so that the work records its progress at every opportunity."""
    stride_bytes = 4 * CHUNK_BYTES
    interruption = ConnectionLost
    runs_beside_guest = lets_guest_start = True

    def __init__(self, trial):
        self.trial, self.root, self.guest = trial, trial.root, trial.guest
        self.start()
        self.create()
        self.guest.fill(self.group)

    def start(self):
        """Open the files as starting servers do."""
        (self.root / "a").mkdir(exist_ok=True)
        self.files = open_files(self.root / "a")
        self.group = self.files.group

    def create(self):
        for name in NAMES:
            self.files.create(name, self.guest.size_bytes)

    @property
    def expected(self):
        return self.guest.sectors

    def result(self, expected):
        return _read_group(self.group, expected)

    def maybe_lose_change_log(self, group):
        if self.trial.chance.random() < 0.3:
            group.volumes[self.trial.chance.choice(NAMES)].forget_changes()


def _read_group(group, expected):
    sectors = {}
    for name in NAMES:
        sectors |= read_sectors(name, group.volumes[name].path, group.volumes[name], expected)
    return sectors


@contextlib.asynccontextmanager
async def _serving(handler):
    """Yield an image endpoint, and wait for its requests to end."""

    async def serve(reader, writer):
        requests.append(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, EOFError):
            session = Session(reader, writer)
            await handler(await session.receive(protocol.Request), session)

    requests = []
    async with await asyncio.start_server(serve, "127.0.0.1", 0, limit=protocol.LINE_BYTES) as server:
        try:
            yield ImageEndpoint(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", server="a")
        finally:
            await asyncio.wait_for(asyncio.gather(*requests), DEADLINE_S)


class FirstBackup(Work):
    """The work is its own `ChunkedSource`, because `VmSource` needs a store."""

    kind, below = "vm", "vms/web"
    scaled: ClassVar = {
        "backup.chunks.pages.SMALLEST_REGION_BYTES": Work.stride_bytes,
        "backup.chunks.volume_writer._REGIONS_AT_ONCE": 1,
    }

    def __init__(self, trial):
        super().__init__(trial)
        self.place = FolderDestination(self.root / "backups")
        trial.step_before(Connection, "send")

    def attempt(self):
        self.backup = asyncio.run(take_backup(None, self.place, self, machine="", key=None, trial=True, keep=1))

    async def save_chunks(self, client, writer):
        async with self.open_disk(writer.previous.checkpoint) as disk:
            head = Manifest(source=self.below, checkpoint=disk.checkpoint)
            return await writer.finish(head, await save_volumes(disk, writer, head))

    async def try_use(self, client, reader):
        assert reader.manifest.files.keys() == set(NAMES)

    @contextlib.asynccontextmanager
    async def open_disk(self, since):
        async def serve(request, session):
            self.moment = self.guest.sectors
            moment = self.group.capture(NAMES, "", parse_checkpoint(request.since))
            async with contextlib.aclosing(MomentSource.of(moment)) as source:
                await session.serve_volumes(source, source.checkpoint, live=source)

        async with _serving(serve) as server, open_volumes(server, protocol.ReadDisk(disk=DISK, since=since)) as disk:
            yield disk

    @property
    def expected(self):
        return self.moment

    def result(self, expected):
        async def read(name):
            async with open_chunks(self.place, self.backup, None, self.below) as reader:
                return sectors_of(name, [(0, b"".join([piece async for piece in reader.read(name)]))])

        assert self.backup.proven
        return {key: it for name in NAMES for key, it in asyncio.run(read(name)).items()}


class LaterBackup(FirstBackup):
    """A volume that has lost its change log is read completely, beside the pages of the earlier backup."""

    def __init__(self, trial):
        super().__init__(trial)
        self.attempt()
        self.guest.run(self.group)
        for name in trial.chance.choice([NAMES[:1], NAMES[1:], NAMES]):
            self.group.volumes[name].forget_changes()


class RestoreInPlace(FirstBackup):
    """The VM may run between two attempts to upload the differences, but not once the rollback has been requested."""

    scaled: ClassVar = {
        **FirstBackup.scaled,
        "vmc.storage.shared.images.pipeline.SYNC_BYTES": 1,
        "vmc.service.snapshots.upload.SYNC_BYTES": 0,
    }
    runs_beside_guest = False

    def __init__(self, trial):
        super().__init__(trial)
        super().attempt()
        self._saved, self._patch = self.moment, None
        self.guest.fill(self.group, share=0.5)
        self.guest.run(self.group)
        self.maybe_lose_change_log(self.group)
        trial.step_before(rollback, "sparse_parts")

    @property
    def lets_guest_start(self):
        return self._patch is None

    def attempt(self):
        snapshots = SnapshotFiles(self.root / "a")
        if self._patch is None:
            self._patch = asyncio.run(self._upload(snapshots))
            self.trial.acknowledge()
        snapshot_id, checkpoint = self._patch
        for name, volume in self.group.volumes.items():
            stored = StoredFiles(snapshots.directory.parent)
            mask = rollback.read_mask(volume, snapshots.path(snapshot_id, MASK_PREFIX + name), checkpoint, stored, "")
            rollback.restore_volume(
                self.group, site_rig.OPEN, volume, snapshots.path(snapshot_id, name), mask, max, stored
            )

    async def _upload(self, snapshots):
        async def serve(request, session):
            if isinstance(request, protocol.FindUpload):
                await session.respond(protocol.Answer(upload=await find_upload(follower, snapshots, request.token)))
            else:
                await receive_snapshot(follower, snapshots, request, session, UploadPromises())

        follower = SnapshotFollower(None, "default", "a", snapshots, None, bool)
        spec = SimpleNamespace(uuid="", disk=DISK, pool="default", drive_classes={})
        async with open_chunks(self.place, self.backup, None, self.below) as reader:
            async with self.open_disk(reader.manifest.checkpoint) as disk:
                masks = {name: await differences._of_volume(disk, reader, name) for name in NAMES}
            async with (
                _serving(serve) as server,
                VolumeUpload(None, reader, None)._content({name: name for name in NAMES}, masks) as content,
                upload_snapshot(server, spec, content) as patch,
            ):
                return patch.id, parse_checkpoint(disk.checkpoint)

    @property
    def expected(self):
        return self._saved

    result = Work.result


class SnapshotCopy(Work):
    """The server has a replica of the disk, which supplies the blocks that the guest has not changed since."""

    scaled: ClassVar = {"vmc.storage.shared.images.pipeline.SYNC_BYTES": 1}

    def __init__(self, trial):
        super().__init__(trial)
        self._saved, self._original = self.guest.sectors, SnapshotFiles(self.root / "b")
        sizes, names = self.files.sizes, {"name": "daily", "uuid": "", "disk": DISK, "pool": "default", "taker": "b"}
        self._snapshot = snapshot = Snapshot(id=new_snapshot_id(METADATA.uuid), sizes=sizes, holders=("b",), **names)
        self._original.begin(snapshot.id, DISK)
        with contextlib.closing(self.group.capture(NAMES, "", 0)) as moment:
            for name, path in self._original.allocate(snapshot.id, DISK, sizes).items():
                asyncio.run(moment.save(name, path))
        self._original.publish(snapshot.id)
        trial.step_before(Connection, "send")

    def attempt(self):
        async def serve(request, session):
            paths = {name: self._original.path(request.id, name) for name in NAMES}
            await session.serve_volumes(FileSource(paths, StoredFiles(self.root / "b")))

        async def fetch(copy, among):
            async with _serving(serve) as server:
                await copy(server)

        files = SnapshotFiles(self.root / "a")
        files.drives.snapshots = [self._snapshot]
        follower = SnapshotFollower(None, "default", "a", files, SimpleNamespace(fetch=fetch), bool)
        asyncio.run(follower._fetch(self._snapshot))

    @property
    def expected(self):
        return self._saved

    def result(self, expected):
        sectors = {}
        for name in NAMES:
            path = SnapshotFiles(self.root / "a").path(self._snapshot.id, name)
            with StoredFiles(self.root / "a").open(path) as file:
                sectors |= read_sectors(name, path, file, expected)
        return sectors


class Rebuild(Work):
    """A resync to an empty replica. Each area of the guest lies in another region of the change log."""

    scaled: ClassVar = {
        "vmc.storage.shared.block_set._BATCH_RANGES": 2,
        f"{_BUILTIN}.replication.resync.LEG_BLOCKS": 1,
        f"{_BUILTIN}.replication.staged_resync._LEG_BYTES": 1,
        f"{_BUILTIN}.replication.staged_resync.LISTED_BLOCKS": 4,
    }
    stride_bytes, interruption, is_staged = REGION_BYTES, ConnectionError, False

    def __init__(self, trial):
        super().__init__(trial)
        self._address = Address("127.0.0.1", free_ports(1)[0])
        self._listener = trial.enter_context(contextlib.closing(NbdListener(self._address)))
        trial.step_before(resync.VolumeResync, "_copy")
        trial.step_before(resync, "finish")
        trial.step_before(staged_resync, "_copy_batch", may_write=False)  # The secondary holds its write lock.

    def start(self):
        super().start()
        (self.root / "b").mkdir(exist_ok=True)
        self._secondary = open_files(self.root / "b")
        self._secondary.staged.recover(keeps=True)

    def attempt(self):
        with self.trial.uninterrupted():
            self._secondary.staged.recover(keeps=True)
        if self.is_staged:
            self._secondary.staged.begin()
        receiver = self._listener.exports["copy"] = Receiver("copy", self._secondary, lambda: None, None)
        links, progress = {}, resync.Progress()
        try:
            for name, volume in self.group.volumes.items():
                links[volume] = Link(dial(self._address, volume_export_name("copy", name), None), str, strict=False)
                self.group.link(volume, links[volume])
            for each in [resync.VolumeResync(self.group, *it, RateLimit(0), progress) for it in links.items()]:
                each.run()
            resync.finish(links[self.group.volumes[""]], wire.Finish(list(NAMES)), progress)
            for link in links.values():
                link.identical = True
            self.group.checkpoint()
            for link in links.values():
                link.ask(wire.FLUSH).get()
        finally:
            for volume, link in links.items():
                self.group.unlink(volume, link)
            wait_until(lambda: not receiver.connections)

    def result(self, expected):
        return _read_group(self._secondary.group, expected)


class StagedResync(Rebuild):
    """A resync to a replica that has missed writes."""

    def __init__(self, trial):
        super().__init__(trial)
        self.attempt()
        self.is_staged = True
        self.guest.fill(self.group, share=0.5)
        self.guest.run(self.group)
        self.maybe_lose_change_log(trial.chance.choice([self.group, self._secondary.group]))


class DriveMove(Work):
    scaled: ClassVar = {f"{_BUILTIN}.drives.move._SYNC_BYTES": 1}
    interruption = OSError

    def __init__(self, trial):
        self._source, self._target = trial.chance.sample(["home", "a", "b"], 2)
        super().__init__(trial)
        self.group.checkpoint()

    def start(self):
        self._server = drive_rig.Server(self.root, self._source)
        self.files, self.group = self._server.files, self._server.files.group

    def attempt(self):
        def between_parts(_):
            try:
                self.trial.step()
            except OSError:
                move.cancelled = True

        for name, volume in self.group.volumes.items():
            if not volume.path.resolve().is_relative_to(self.root / self._target):
                (move := self._server.mover(self._target, between_parts)).volume(self.files, name, volume)

    def result(self, expected):
        assert self._server.drives_with_data() == 2 * [self._target]
        return super().result(expected)


class FirstCopyToSite(Work):
    scaled: ClassVar = {"vmc.storage.shared.images.rounds.PAGE_CHUNKS": 4, f"{_BUILTIN}.sites.parts.PAGE_CHUNKS": 4}
    stride_bytes, interruption = 3 * CHUNK_BYTES, ConnectionError

    def start(self, size_bytes=0):
        self.group, self._standby = (site_rig.open_disk(self.root / it, size_bytes) for it in "ab")

    def create(self):
        self.start(self.guest.size_bytes)

    def attempt(self):
        def before_call(call):
            self.trial.step()
            if isinstance(call, site_rig.rounds.Begin):
                self._moment = self.guest.sectors

        with site_rig.Connection(self.group, self._standby, before_call=before_call) as connection:
            connection.round()

    @property
    def expected(self):
        return self._moment

    def result(self, expected):
        return _read_group(self._standby, expected)


WORKS = FirstBackup, LaterBackup, RestoreInPlace, SnapshotCopy, Rebuild, StagedResync, DriveMove, FirstCopyToSite
