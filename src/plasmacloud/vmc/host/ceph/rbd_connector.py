"""Connects a guest's drives directly to their RBD images. `vmc.storage.shared.ceph.fence` explains the steps."""

import asyncio
import contextlib
import zlib
from typing import Final

import msgspec

from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.guest_files import CREDENTIALS
from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.host.qemu.device_options import Drive, volume_suffix
from plasmacloud.vmc.host.qemu.monitor import CommandRefused, GuestMonitor, MonitorError
from plasmacloud.vmc.host.qemu.nbd_connection import Node, access_options, close_drive, node_prefix, node_sizes
from plasmacloud.vmc.model.ceph_pools import Admission, Reply
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.ceph import close_guard
from plasmacloud.vmc.storage.shared.ceph.pool_files import socket_name
from plasmacloud.vmc.tls_credentials import add_credentials

_ADMIT_S: Final = 30.0


async def load_driver(monitor: GuestMonitor) -> None:
    """Make QEMU load Ceph's libraries, with a node that fails on its configuration before it connects anywhere."""
    with contextlib.suppress(CommandRefused):
        await monitor.execute(
            "blockdev-add",
            {"driver": "rbd", "node-name": "probe", "pool": "probe", "image": "probe", "conf": "/dev/null/missing"},
        )


class RbdConnector:
    """The `Connector` for a disk in Ceph. QEMU gets its key over the monitor, and never from a file or an argument."""

    def __init__(self, monitor: GuestMonitor, guest: GuestView, export: Export, data_dir: DataDir) -> None:
        assert export.rbd is not None
        self._monitor, self._guest, self._export, self._access = monitor, guest, export, export.rbd
        self._data_dir = data_dir
        self._config = f"{CREDENTIALS}/{run_stem(guest.vm, guest.uuid, guest.generation)}.ceph"

    def node(self, drive: Drive) -> Node:
        namespace, image = self._access.images.get(drive.volume, ("", ""))
        version = zlib.crc32(str(self._export.opened_ns).encode())
        return {
            "driver": "rbd",
            "node-name": f"{node_prefix(self._export)}.{version:08x}{volume_suffix(drive.volume)}",
            "pool": self._access.ceph_pool,
            "namespace": namespace,
            "image": image,
            "user": self._access.user,
            "conf": self._config,
            "auth-client-required": ["cephx"],
            "cache": {"direct": True},  # Without RBD's cache, a connection can be fenced or replaced at any time.
            **access_options(drive),
        }

    async def add(self, node: Node) -> None:
        if node["node-name"] in await node_sizes(self._monitor):
            try:  # An interrupted attempt may not have registered it.
                await self._monitor.execute("blockdev-del", {"node-name": node["node-name"]})
            except CommandRefused as error:
                if "is in use" not in str(error):
                    raise
                return  # A drive uses it, so it is registered.
        path = self._data_dir.socket_path(socket_name(self._access.pool))
        try:
            async with asyncio.timeout(_ADMIT_S):
                reader, writer = await asyncio.open_unix_connection(path)
                with contextlib.closing(writer):
                    await self._open_and_register(node, reader, writer)
        except (OSError, EOFError) as error:
            problem = str(error) or "its server does not respond"
            raise MonitorError(f"cannot open a disk of the pool {self._access.pool}: {problem}") from error

    async def close(self, drive: Drive) -> None:
        path = self._data_dir.socket_path(socket_name(self._access.pool, close_guard.SOCKET))
        async with close_guard.safe_to_close(path, self._access.disk):
            await close_drive(self._monitor, drive)

    async def _open_and_register(self, node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def ask(message: bytes) -> Reply:
            writer.write(message + b"\n")
            reply = msgspec.json.decode(await reader.readuntil(), type=Reply)
            if reply.problem:
                raise MonitorError(reply.problem)
            return reply

        request = Admission(
            disk=self._access.disk,
            generation=self._guest.generation,
            namespace=node["namespace"],
            image=node["image"],
            pid=self._guest.pid,
        )
        reply = await ask(msgspec.json.encode(request))
        await asyncio.wrap_future(self._data_dir.worker.submit(lambda: self._write_config(reply.options)))
        name = f"ceph-key-{zlib.crc32(reply.key.encode()):08x}"
        await add_credentials(
            self._monitor.execute, {"qom-type": "secret", "id": name, "format": "base64", "data": reply.key}
        )
        await self._monitor.execute("blockdev-add", node | {"key-secret": name})
        await ask(b"")

    def _write_config(self, options: dict[str, str]) -> None:
        file = self._data_dir.path / self._config
        file.write_text("[global]\n" + "".join(f'{name} = "{value}"\n' for name, value in options.items()))
        file.chmod(0o644)
        file.parent.chmod(0o711)
