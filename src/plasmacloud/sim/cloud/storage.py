"""Runs the real storage server on a simulated machine, as ``plasma pool serve --workers 0`` without TLS does."""

import itertools
import math
import time
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path

from plasmacloud.client import Client
from plasmacloud.sim.cloud.limits import scale_down
from plasmacloud.sim.cloud.oracle import AREAS, IMAGE, ROOT, VOLUMES, locate
from plasmacloud.sim.kernel import Kernel, Machine, Process, current_process
from plasmacloud.sim.kernel.directory_watch import watch_directories
from plasmacloud.sim.kernel.drive import Inode
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.builtin.engine import channel, pacing
from plasmacloud.vmc.storage.builtin.engine.connection import Connection
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import VolumeChecksums
from plasmacloud.vmc.storage.builtin.images import catalog, inbox, scanner
from plasmacloud.vmc.storage.builtin.replication import resync
from plasmacloud.vmc.storage.builtin.server import main, registration
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.shared import reserve, workers

IMAGE_NAME = "base"
DATA_DIR = "/pool"
_QEMU = Qemu(system=Path("/qemu"), version=(9, 0))


class StorageServer:
    """A server of the pool ``default``, named after its machine. ``host`` is the VM host on that machine, if any."""

    def __init__(
        self, machine: Machine, connect: Callable[[], Client], settings: PoolSettings | None = None, host: str = ""
    ) -> None:
        self.machine, self.name = machine, machine.name
        self.process: Process | None = None
        self.crashed_s = -math.inf
        """When a crash or an I/O error has last left checksums in doubt."""
        self.restarted_s = -math.inf
        """When the server was last started after a crash. It cannot resolve any doubt before then."""
        self.overlay: Callable[[str, int, bytes], bytes] = lambda _disk, _address, data: data
        """Adds to the data at a disk's address what a live restore has yet to deliver."""
        self._connect = connect
        self._config = main.make_config(
            name="default",
            data_dir=Path(DATA_DIR),
            listen=f"{machine.address}:10809",
            advertise=None,
            insecure=True,
            host=host,
            settings=settings,
        )
        machine.drive.install(f"{DATA_DIR}/server", self.name.encode())
        machine.drive.install(f"{DATA_DIR}/images/{IMAGE_NAME}.raw", IMAGE)
        _separate_processes(machine.kernel)
        scale_down(machine.kernel)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_alive

    def start(self) -> None:
        """Start the server, unless it runs or its machine is off."""
        if self.machine.is_on and not self.is_running:
            if self.crashed_s > self.restarted_s:
                self.restarted_s = self.machine.kernel.world.now_s
            self.process = self.machine.spawn("pool", self._serve)
            self.process.on_exit.append(self._ended)

    async def _serve(self) -> None:
        async with self._connect() as client:
            await main._verify_and_serve(self._config, client, None)

    def _ended(self) -> None:
        if self.process is not None and self.process.error is None:
            self.crashed_s = self.machine.kernel.world.now_s

    def volume(self, disk: str, volume: str = ROOT) -> Inode | None:
        """Return the file of a disk's volume."""
        return self.machine.drive.find(_path(disk, volume))

    def sidecar(self, disk: str, volume: str, suffix: str) -> tuple[Inode, str] | None:
        """Return the directory and the name of a volume's checksum file or change log."""
        path, find = Path(_path(disk, volume)), self.machine.drive.find
        name, directory = path.with_suffix(suffix).name, find(str(path.parent))
        if directory and name not in directory.entries and (link := directory.entries.get(path.name)) and link.target:
            directory = find(str(Path(link.target).parent))
        return (directory, name) if directory and name in directory.entries else None

    def has_lost_checksums(self, disk: str) -> bool:
        place = self.sidecar(disk, ROOT, ".json")
        return place is not None and b'"crcs":"lost"' in place[0].entries[place[1]].cached.read(0, 512)

    def has_own_checksums(self, disk: str) -> bool:
        """Return whether the replica's checksum files are there, and are not known to be lost."""
        has_files = all(self.sidecar(disk, it, ".crc") for it in VOLUMES if self.volume(disk, it))
        return has_files and not self.has_lost_checksums(disk)

    def contents(self, disk: str, areas: Iterable[tuple[int, int]] = AREAS[ROOT]) -> dict[int, bytes]:
        """Return what a power cut would certainly leave in these areas. Missing data counts as zeros."""
        contents = {}
        for address, length in areas:
            volume, offset = locate(address)
            file = self.volume(disk, volume)
            data = (file.durable.read(offset, length) if file else b"").ljust(length, b"\0")
            contents[address] = self.overlay(disk, address, data)
        return contents


def _path(disk: str, volume: str) -> str:
    return f"{DATA_DIR}/disks/{disk}{'@' if volume else ''}{volume}.raw"


def _complete_slowly(
    self: resync.VolumeResync, complete: Callable[[resync.VolumeResync], None] = resync.VolumeResync.complete
) -> None:
    time.sleep(3)
    complete(self)


def _load_checksums(self: VolumeChecksums, *files: object, load: Callable[..., None] = VolumeChecksums._load) -> None:
    """Check that a replica which is about to derive checksums from its data has recorded their loss."""
    load(self, *files)
    if self.unconverted and not self._header.sequence:
        disk = self.path.stem.partition("@")[0]
        metadata = current_process().machine.drive.find(f"{DATA_DIR}/disks/{disk}.json")
        if metadata is not None and b'"crcs":"kept"' in metadata.durable.read(0, 512):
            raise Violation("checksum-loss-recorded", f"{self.path.name} is derived, but its loss was not recorded")


def _separate_processes(kernel: Kernel) -> None:
    kernel.per_process(workers, "_idle", list)
    kernel.per_process(reserve, "_devices", weakref.WeakKeyDictionary)
    kernel.per_process(channel, "_numbers", lambda: itertools.count(1))
    kernel.per_process(pacing.GUEST_LOAD, "__dict__", lambda: vars(pacing.GuestLoad()))
    for kind in (channel.Channel, Connection):
        kernel.hash_in_order(kind)
    kernel.patch(resync.VolumeResync, "complete", _complete_slowly)
    kernel.patch(VolumeChecksums, "_load", _load_checksums)
    for module in (catalog, registration):
        kernel.patch(module, "watch_directories", watch_directories)
    for module in (main, scanner, inbox):
        kernel.patch(module, "find_qemu", lambda: _QEMU)
