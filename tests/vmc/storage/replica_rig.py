"""Replicas of one volume in this process, with real links between them, and drives that have bad sectors."""

import contextlib
import errno
import os
import random
from types import SimpleNamespace

from volume_files import SIZE

from plasmacloud.base.address import Address
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.disk.receiver import Receiver
from plasmacloud.vmc.storage.builtin.engine.answer import Answer
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.files.crc_file import write_record
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.builtin.replication.resync import Progress, VolumeResync
from plasmacloud.vmc.storage.builtin.replication.volume_walk import walk_volume
from plasmacloud.vmc.storage.builtin.scrub.checksummer import checksum_volume
from plasmacloud.vmc.storage.shared.chunks import digest, split_chunks
from plasmacloud.vmc.storage.shared.nbd import wire

DATA = random.Random(0).randbytes(SIZE)
OPEN = SimpleNamespace(closed=False)
BLOCK = 4096
METADATA = DiskMetadata(vm="web", uuid="01234567", tracked=True)


def write(group, offset, data):
    """Write as a guest does, and return the error number of the reply."""
    answer = Answer()
    group.write(OPEN, group.volumes[""], offset, len(data), data, answer.set_result)
    return answer.get()


def checksum(*volumes):
    """Do the background work that follows a pause in the writes."""
    for volume in volumes:
        volume.file()
        list(checksum_volume(volume))
        volume.begin_checkpoint(0, pinned=False)()


def forget_checksums(*volumes):
    """Leave volumes without checksums, as an earlier release may have."""
    for volume in volumes:
        volume.close()
        volume.checksums.path.unlink()
        volume.file()


def write_old_digests(path, identity, period=0, size_bytes=SIZE):
    """Describe `DATA` in the ``.sums`` file of release 0.5.0."""
    digests = dict(enumerate(map(digest, split_chunks(memoryview(DATA.ljust(min(size_bytes, 1 << 20), b"\0"))))))
    write_record(
        SharedFile(path.with_suffix(".sums"), create=True), 0, 40 << 10, [identity, 0, size_bytes, digests, period]
    )


def flip(path, offset, mask=1):
    """Change a byte as a failing drive does, without a new modification time."""
    status = path.stat()
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ mask]), offset)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


class BadSectors:
    """Blocks that can be neither read nor partly written, until they are overwritten as a whole."""

    def __init__(self, monkeypatch):
        self.blocks = set()
        self._read, self._write = os.pread, os.pwrite
        monkeypatch.setattr(os, "pread", self._pread)
        monkeypatch.setattr(os, "pwrite", self._pwrite)

    def add(self, path, offset):
        flip(path, offset)
        self.blocks.add((path.stat().st_ino, offset // BLOCK * BLOCK))

    def _touched(self, descriptor, offset, length):
        inode = os.fstat(descriptor).st_ino
        return {each for each in self.blocks.copy() if each[0] == inode and offset - BLOCK < each[1] < offset + length}

    def _pread(self, descriptor, length, offset):
        if self._touched(descriptor, offset, length):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return self._read(descriptor, length, offset)

    def _pwrite(self, descriptor, data, offset):
        touched, size = self._touched(descriptor, offset, len(data)), os.fstat(descriptor).st_size
        if any(start < offset or min(start + BLOCK, size) > offset + len(data) for _, start in touched):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.blocks -= touched
        return self._write(descriptor, data, offset)


class Replicas(contextlib.ExitStack):
    """Replicas that all hold `DATA`. The first is the primary, and `link` connects it to another."""

    def __init__(self, directory, count=3):
        super().__init__()
        self.faults, self.files = [], []
        self.address = Address("127.0.0.1", free_ports(1)[0])
        self.listener = self.enter_context(contextlib.closing(NbdListener(self.address)))
        for index in range(count):
            pool = self.enter_context(contextlib.closing(PoolDirectory(directory / str(index))))
            files = DiskFiles(pool, METADATA, {}, lambda fault, _: self.faults.append(fault))
            files.create("", SIZE)
            assert not write(files.group, 0, DATA)
            self.files.append(files)
        self._choose_primary()

    def restart(self, *indexes, rebooted=()):
        """Load replicas as after a kill. The ``rebooted`` secondaries know that they may have lost writes."""
        for link in self.group.links(self.primary):
            self.group.unlink(self.primary, link)
        for index in indexes:
            old = self.files[index]
            self.files[index] = DiskFiles(
                old.directory, METADATA, old.sizes, lambda fault, _: self.faults.append(fault)
            )
            self.files[index].write_metadata(boot_id="earlier" if index in rebooted else "")
        self._choose_primary()

    def compare(self, *indexes):
        """Link in-sync secondaries as a restarted primary does, and return the function that resyncs them."""
        links = [self.link(index) for index in indexes]
        for link in links:
            link.identical = False

        def resync():
            for link in links:
                VolumeResync(self.group, self.primary, link, RateLimit(0), Progress()).run()
                link.control(wire.Finish([""])).get()
                link.identical = True

        return resync

    def _choose_primary(self):
        for index, files in enumerate(self.files):
            self.listener.exports[str(index)] = Receiver(str(index), files, lambda: None, None)
        self.group = self.files[0].group
        self.volumes = [files.group.volumes[""] for files in self.files]
        self.paths = [volume.path for volume in self.volumes]
        self.primary = self.volumes[0]

    def link(self, index, *, in_sync=True):
        link = Link(dial(self.address, str(index), None), lambda _: None, strict=in_sync)
        link.identical, link.server = in_sync, str(index)
        self.group.link(self.primary, link)
        self.callback(self.group.unlink, self.primary, link)
        return link

    def resync(self, index):
        VolumeResync(self.group, self.primary, self.link(index, in_sync=False), RateLimit(0), Progress()).run()

    def scrub(self):
        """Scrub the linked replicas, and return the damage that remains."""
        list(walk_volume(self.group, self.primary, self.group.links(self.primary)))
        return self.primary.damage.unrepaired

    def intact(self, expected=DATA):
        return [path.read_bytes() == expected for path in self.paths]
