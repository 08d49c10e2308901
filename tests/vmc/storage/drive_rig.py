"""The files of a storage server with three drives, in this process."""

import asyncio
import contextlib
import random
from types import SimpleNamespace

from replica_rig import write

from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.drives import bookmarks
from plasmacloud.vmc.storage.builtin.drives.manager import DriveManager
from plasmacloud.vmc.storage.builtin.drives.move import Move
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.files.drive_set import VolumeRequest
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth
from plasmacloud.vmc.storage.builtin.settings import DriveSetting

SIZE = 3 << 20
DATA = random.Random(0).randbytes(SIZE // 2).ljust(SIZE, b"\0")


class Server:
    """The files of a server that has just started. Each of its drives has the class of its own name."""

    def __init__(self, root, first_drive="a"):
        self.root, self.faults = root, []
        settings = [DriveSetting(name, root / name) for name in ("home", "a", "b")]
        for setting in settings:
            setting.path.mkdir(parents=True, exist_ok=True)
        with contextlib.closing(PoolDirectory(root / "home")) as pool:
            (health := DriveHealth(pool.directory)).update_space()
            self.manager = DriveManager(SimpleNamespace(files=pool, limit=None, stored=None), "s", settings, health, {})
        self.check()
        self.drives = pool.drives
        self.drives.request_of = lambda *_: VolumeRequest(first_drive)
        self.drive = {drive.drive_class: drive for drive in pool.drives.all}
        metadata = DiskMetadata(vm="web", uuid="01234567", tracked=True, unflushed=("this boot", 1))
        metadata = pool.read_metadata().get("web-01234567", metadata)
        self.files = DiskFiles(
            pool, metadata, pool.volumes().get("web-01234567", {}), lambda *it: self.faults.append(it)
        )

    def check(self):
        asyncio.run(self.manager.check())

    def fill(self):
        self.files.create("", SIZE)
        assert not write(self.files.group, 0, DATA[: SIZE // 2])
        return self

    @property
    def volume(self):
        return self.files.group.volumes[""]

    @property
    def is_failing(self):
        """Whether the server would give up its replica."""
        return "s" in self.manager.failing_servers(SimpleNamespace(file_status=lambda: self.files))

    def mover(self, target, between_parts=lambda _: None):
        def charge(count):
            between_parts(count)
            return 0

        bookmark = next(iter(bookmarks.load(self.drives.links).values()), None)
        return Move(self.drives.links, self.drive[target].folder, SimpleNamespace(charge=charge), bookmark)

    def move(self, *arguments):
        self.mover(*arguments).volume(self.files, "", self.volume)

    def drives_with_data(self):
        """Empty the trash, and return the drive of each file that is left."""
        for drive in self.drives.all:
            self.drives.links.empty_trash(drive.folder)
        assert not list(self.root.glob("home/trash/*"))
        return sorted(it.relative_to(self.root).parts[0] for it in self.root.rglob("*.raw") if not it.is_symlink())
