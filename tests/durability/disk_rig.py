"""The disks of storage servers in this process, driven step by step and without a store."""

import contextlib
import os
import threading
from unittest import mock

from nbd_client import NbdClient

from plasmacloud.base.address import Address
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.model.records import export_name
from plasmacloud.vmc.storage.builtin.decisions.state import Attach, MirrorState, OpenIncoming
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.disks import steps
from support.wait import DEADLINE_S, wait_until_async

SIZE = 4 * CHUNK_BYTES
METADATA = DiskMetadata(vm="web", uuid="01234567", tracked=True)
DISK = "web-01234567"


def open_files(directory):
    """Return the disk's files as a server finds them when it starts."""
    with contextlib.closing(PoolDirectory(directory)) as pool:
        return DiskFiles(pool, pool.read_metadata().get(DISK, METADATA), pool.volumes().get(DISK, {}), lambda *_: None)


def first_bytes(path):
    """Return the first byte of each chunk of a volume, with a dot for zero."""
    return path.read_bytes()[::CHUNK_BYTES].replace(b"\0", b".").decode()


class DiskServer:
    """A server with one disk, inside ``async with``."""

    def __init__(self, directory, *, shared=False):
        self.name, self.address = directory.name, Address("127.0.0.1", free_ports(1)[0])
        self._listener = NbdListener(self.address)
        self.pool = Pool(
            files=PoolDirectory(directory),
            stored=StoredFiles(directory),
            qemu=None,
            changed=lambda _: None,
            exports=self._listener.exports,
        )
        self.pool.files.shared = shared
        self.disk = Disk(self.pool, *self.pool.files.recover_disk(DISK, METADATA.vm, METADATA.uuid))
        self.files, self.path = self.disk.replica.files, self.pool.files.path(DISK)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        try:
            with contextlib.suppress(OSError):  # Some tests leave a failed drive behind.
                await self.disk.stop()
        finally:
            self._listener.close()
            self.pool.files.close()

    async def do(self, *todo):
        for step in todo:
            await self.disk.do(step, 1)

    async def serve(self, generation=1):
        if not self.files.sizes:
            self.files.create("", SIZE).sync()
        await self.do(steps.Note(generation), steps.Open(generation))

    def client(self, generation=1):
        return NbdClient(str(self.address), export_name(METADATA.vm, METADATA.uuid, generation))

    async def replicate_to(self, secondary, epoch=1):
        await secondary.do(OpenIncoming(epoch, SIZE, keep_usable=True))
        await self.do(Attach(epoch, secondary.name, str(secondary.address)))
        mirror = self.disk.replica.mirrors[secondary.name]
        await wait_until_async(lambda: mirror.state is MirrorState.READY, explain=mirror.status)

    async def wait_for_checkpoint_of(self, primary):
        """Wait for the checkpoint that ends a resync. It is recorded in the background, and syncs the volume."""
        newest = primary.files.group.volumes[""].checkpoints()[-1]
        await wait_until_async(lambda: newest in self.files.group.volumes[""].checkpoints())


@contextlib.contextmanager
def intercepted(call, path, before):
    """Run ``before`` at the start of each such system call on this file."""
    original, status = getattr(os, call), path.stat()

    def wrapper(descriptor, *arguments):
        if os.path.samestat(os.fstat(descriptor), status):
            before()
        return original(descriptor, *arguments)

    with mock.patch.object(os, call, wrapper):
        yield


@contextlib.contextmanager
def stalled(call, path):
    """Hold each such system call until the block ends, and yield an event that says whether one has begun."""
    begun, released = threading.Event(), threading.Event()
    try:
        with intercepted(call, path, lambda: (begun.set(), released.wait(DEADLINE_S))):
            yield begun
    finally:
        released.set()
