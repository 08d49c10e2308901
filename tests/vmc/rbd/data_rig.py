"""A VM without QEMU on either kind of pool. The rig acts as its controller and its guest, and models its data."""

import asyncio
import contextlib
import os
import secrets

from msgspec.structs import replace
from nbd_client import SECTOR, NbdClient
from rbd_servers import connect_as

from plasmacloud.vmc.model.records import (
    COPIES,
    EXPORTS,
    OWNERS,
    VMS,
    Owner,
    Phase,
    VmSpec,
    decode_record,
    encode_record,
)
from plasmacloud.vmc.model.storage_records import ROOT, Export, volume_export_name
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.snapshots.operations import read_spec
from plasmacloud.vmc.storage.shared.ceph import close_guard
from plasmacloud.vmc.storage.shared.ceph.disk_record import register_guest
from plasmacloud.vmc.storage.shared.ceph.librbd import open_image
from plasmacloud.vmc.storage.shared.ceph.pool_files import socket_name
from support.wait import wait_until_async

MIB = 1 << 20


async def read_all(source, base=None):
    """Return the data of all volumes as a backup would assemble it, on top of the previous backup ``base``."""
    volumes = {}
    for volume, size_bytes in source.sizes.items():
        is_incremental = volume in source.incremental
        data = bytearray((base[volume] if is_incremental else b"").ljust(size_bytes, b"\0"))
        for offset, length in await source.extents(volume, changed=is_incremental):
            data[offset : offset + length] = await source.read(volume, offset, length)
        volumes[volume] = bytes(data)
    return volumes


def assert_same(actual, expected):
    differing = [volume for volume in {*actual, *expected} if actual.get(volume) != expected.get(volume)]
    assert not differing


class RbdGuest:
    """The methods of `NbdClient` on an RBD image."""

    def __init__(self, image):
        self._image = image

    async def fill(self, sector, data):
        await asyncio.to_thread(self._image.write, sector * SECTOR, data)

    async def write_zeroes(self, sector, length):
        await asyncio.to_thread(self._image.write_zeroes, sector * SECTOR, length)


class ScriptedVm:
    """``data`` is what its volumes should contain. ``admin`` is a connection to Ceph, or None for a built-in pool.

    The hosts have their data directories in ``directory``.
    """

    def __init__(self, client, admin, directory, name, data=(), **fields):
        self.client, self.admin, self.name, self.data = client, admin, name, dict(data)
        self.spec = VmSpec(
            **{"name": name, "uuid": secrets.token_hex(16), "image": "blank", "running": False, **fields}
        )
        self.generation, self.guests = 0, {}
        self._directory, self._host = directory, ""
        self._connections = contextlib.AsyncExitStack()

    async def export(self, condition):
        seen = []

        async def look():
            seen[:] = [decode_record(kv.value, Export) for kv in await self.client.get(EXPORTS + self.name)]
            return seen and condition(seen[0]) and seen[0]

        return await wait_until_async(look, f"the export of {self.name}", explain=lambda: seen)

    async def assign(self, host):
        await self.disconnect()
        if not self.generation:
            await self.client.put(VMS + self.name, encode_record(self.spec))
        self.generation += bool(host)
        self._host = host
        phase = Phase.FENCING if host else Phase.STOPPED
        owner = Owner(uuid=self.spec.uuid, generation=self.generation, host=host, phase=phase)
        await self.client.put(OWNERS + self.name, encode_record(owner))

    async def start(self, host="h1"):
        await self.assign(host)
        await self.connect()

    async def stop(self):
        await self.assign("")
        await self.export(lambda export: not export.name)

    async def change(self, **fields):
        self.spec = replace((await read_spec(self.client, self.name))[0], **fields)
        await self.client.put(VMS + self.name, encode_record(self.spec))

    async def connect(self):
        """Wait until the volumes of the spec are exported, and connect to them with the guest's own rights."""
        sizes = {ROOT: self.spec.disk_bytes} | {it.name: it.size_bytes for it in self.spec.volumes if not it.deleted}
        export = await self.export(lambda it: it.generation == self.generation and it.name and it.volumes == sizes)
        self.data = {volume: self.data.get(volume, b"").ljust(size, b"\0") for volume, size in sizes.items()}
        await self.disconnect()
        stack = self._connections
        if export.rbd is None:
            for volume in sizes:
                connection = NbdClient(export.address, volume_export_name(export.name, volume))
                self.guests[volume] = await stack.enter_async_context(connection)
            return
        ceph = stack.enter_context(connect_as(self.admin, export.rbd.user))
        register_guest(self.admin, export.rbd.disk, export.generation, [ceph.address])
        for volume, (namespace, name) in export.rbd.images.items():
            image = stack.enter_context(open_image(ceph, name, namespace))
            image.refresh_clients()
            self.guests[volume] = RbdGuest(image)

    async def disconnect(self):
        try:
            if self.admin is not None and self.guests:
                await wait_until_async(self.close_images, "the guest may close its images")
        finally:
            self.guests = {}
            await self._connections.aclose()

    async def close_images(self):
        """Close the guest's RBD images under the same guard as a host, and return whether it allowed that."""
        data_dir = os.open(self._directory / self._host, os.O_PATH)
        path = f"/proc/self/fd/{data_dir}/{socket_name(self.spec.pool, close_guard.SOCKET)}"
        try:
            async with close_guard.safe_to_close(path, self.spec.disk):
                await self._connections.aclose()
        except close_guard.ImageBusy:
            return False
        finally:
            os.close(data_dir)
        return True

    async def write(self, volume, offset, data):
        guest, sector = self.guests[volume], offset // SECTOR
        await (guest.write_zeroes(sector, len(data)) if data == bytes(len(data)) else guest.fill(sector, data))
        self.data = self.data | {volume: self.data[volume][:offset] + data + self.data[volume][offset + len(data) :]}

    async def verify(self):
        async with open_disk(self.client, self.spec, None, keep_checkpoint=False) as disk:
            assert_same(await read_all(disk), self.data)

    async def delete(self):
        await self.stop()
        await self.change(deleted=True)
        await self.export(lambda export: export.disk_removed)
        for prefix in (OWNERS, VMS, EXPORTS):
            await self.client.delete(prefix + self.name)
        await self.wait_for_no_keys(COPIES + self.spec.disk)

    async def wait_for_no_keys(self, prefix):
        async def is_empty():
            return not (await self.client.get(prefix, prefix=True)).count

        await wait_until_async(is_empty, f"no key begins with {prefix}")
