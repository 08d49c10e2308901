"""A guest's NBD connections to its volumes, as QEMU block nodes.

Each drive is attached to a pass-through node. The NBD node below it can be replaced while the guest is paused or
running; a migration target starts without one. A SCSI disk loses its pass-through node at the first replacement,
because QEMU 7.2 aborts when a node is created on top of one that is in use in an I/O thread.
"""

import zlib
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from plasmacloud.base.address import parse_address
from plasmacloud.vmc.host.qemu.device_options import IO_THREAD, Drive, volume_suffix
from plasmacloud.vmc.model.storage_records import Export, volume_export_name

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor

RECONNECT_S: Final = 3
"""How long I/O waits for the storage server to come back.

The guest then pauses until the I/O is retried, on the same server or on the one that has taken over.
"""
CONNECT_S: Final = 5
"""How long the initial connection waits for the storage server."""

_NODE_PREFIX: Final = "way-"

Node = dict[str, Any]


class Connector(Protocol):
    """Connects one QEMU to the volumes of one export."""

    def node(self, drive: Drive) -> Node:
        """Describe the block node for a drive. Its name changes with everything that needs a new connection."""

    async def add(self, node: Node) -> None:
        """Make a node ready to be attached. This is safe to interrupt and repeat. Raises `MonitorError`."""

    async def close(self, drive: Drive) -> None:
        """Remove the nodes of an unplugged disk. Raises `MonitorError`, or `ImageBusy` if that has to wait."""


class NbdConnector(NamedTuple):
    """The `Connector` for the export of a storage server."""

    monitor: "GuestMonitor"
    export: Export
    credentials: str
    local_socket: str

    def node(self, drive: Drive) -> Node:
        return nbd_node(self.export, drive, self.credentials, self.local_socket)

    async def add(self, node: Node) -> None:
        if node["node-name"] not in await node_sizes(self.monitor):
            await self.monitor.execute("blockdev-add", node)

    async def close(self, drive: Drive) -> None:
        await close_drive(self.monitor, drive)


def node_prefix(export: Export) -> str:
    """Return the name prefix of all block nodes that connect to this export."""
    server = export.rbd.pool if export.rbd else export.address
    return f"{_NODE_PREFIX}{zlib.crc32(f'{server}/{export.name}'.encode()):08x}"


def nbd_node(export: Export, drive: Drive, credentials: str = "", local_socket: str = "") -> Node:
    """Return the NBD block node for a drive. ``credentials`` is the ID of QEMU's TLS object, if any.

    The node's name changes with everything that needs a new connection. NBD tells the size only when connecting, and
    QEMU's own attempts to reach an export that was reopened come up to 16 seconds apart. A ``local_socket`` replaces
    TCP and TLS, but is no reason to give up a working connection.
    """
    server = parse_address(export.address, what="address of the pool")
    version = zlib.crc32(repr((credentials, export.opened_ns, export.volumes.get(drive.volume))).encode())
    network = {"type": "inet", "host": server.host, "port": str(server.port), "keep-alive": True}
    return {
        "driver": "nbd",
        "node-name": f"{node_prefix(export)}.{version:08x}{volume_suffix(drive.volume)}",
        "server": {"type": "unix", "path": local_socket} if local_socket else network,
        "export": volume_export_name(export.name, drive.volume),
        "reconnect-delay": RECONNECT_S,
        "open-timeout": CONNECT_S,
        **access_options(drive),
        **({"tls-creds": credentials} if credentials and not local_socket else {}),
    }


def placeholder_node(drive: Drive, size_bytes: int) -> Node:
    """Return a placeholder for a paused guest that must not reach its volumes yet. SATA drives remember its size."""
    name = f"{_NODE_PREFIX}none{volume_suffix(drive.volume)}"
    return {
        "driver": "null-co",
        "node-name": name,
        "size": size_bytes or 512,
        "read-zeroes": True,
        **access_options(drive),
    }


def drive_node(drive: Drive, below: Node) -> Node:
    """Return the node that the drive is attached to, on top of the node ``below``."""
    return {"driver": "raw", "node-name": drive.node, "file": below["node-name"], **access_options(drive)}


def access_options(drive: Drive) -> Node:
    return {"read-only": True} if drive.read_only else {"discard": "unmap"}


async def node_sizes(monitor: "GuestMonitor") -> dict[str, int]:
    """Return the size of each block node by name. Raises `MonitorError`."""
    nodes = await monitor.execute("query-named-block-nodes", {"flat": True})
    return {node["node-name"]: node["image"]["virtual-size"] for node in nodes}


async def device_ids(monitor: "GuestMonitor") -> set[str]:
    """Return the IDs of the guest's devices. Raises `MonitorError`."""
    return {each["name"] for each in await monitor.execute("qom-list", {"path": "/machine/peripheral"})}


def connections_of(volume: str, nodes: Iterable[str]) -> set[str]:
    """Select the names of a volume's NBD nodes and placeholders."""
    names = {name for name in nodes if name.startswith(_NODE_PREFIX)}
    return {name for name in names if name.removeprefix(_NODE_PREFIX).partition("-")[2] == volume_suffix(volume)[1:]}


def top_node(drive: Drive, nodes: Collection[str]) -> str:
    """Return the node that a drive is attached to once `attach` has finished, or "" if it has no nodes."""
    return drive.node if drive.node in nodes else min(connections_of(drive.volume, nodes), default="")


def stale_connections(connections: Iterable[Node], keep: str) -> list[Node]:
    """Select from `query-yank`'s result the disk connections whose node names do not start with ``keep``.

    I/O on a yanked connection fails `RECONNECT_S` later, and is retried on the guest's current connection.
    """
    disk_nodes = [each for each in connections if str(each.get("node-name", "")).startswith(_NODE_PREFIX)]
    return [each for each in disk_nodes if not each["node-name"].startswith(keep)]


async def attach(monitor: "GuestMonitor", drive: Drive, connector: Connector) -> None:
    """Make the connector's node the drive's only connection. Raises `MonitorError`.

    This is safe to interrupt and repeat. It waits for I/O in flight on the old connection.
    """
    if drive.device not in await device_ids(monitor):
        return  # The guest has released it. Failing here would keep the guest from its other drives.
    wanted = connector.node(drive)
    name = wanted["node-name"]
    await connector.add(wanted)
    nodes = await node_sizes(monitor)
    # `blockdev-reopen` would flush the old connection and fail if its server is gone, so switch the device's node.
    await _use(monitor, drive, name)
    if drive.node in nodes:
        await monitor.execute("blockdev-del", {"node-name": drive.node})
    if drive.bus != "scsi":
        await monitor.execute("blockdev-add", drive_node(drive, wanted))
        await _use(monitor, drive, drive.node)
    for old in connections_of(drive.volume, nodes) - {name}:
        await monitor.execute("blockdev-del", {"node-name": old})


async def open_drive(monitor: "GuestMonitor", drive: Drive, connector: Connector) -> None:
    """Create the nodes for a drive that is about to be plugged in. Raises `MonitorError`."""
    await close_drive(monitor, drive)
    wanted = connector.node(drive)
    await connector.add(wanted)
    await monitor.execute("blockdev-add", drive_node(drive, wanted))


async def close_drive(monitor: "GuestMonitor", drive: Drive) -> None:
    """Remove whatever nodes an unplugged drive has left. Raises `MonitorError`."""
    nodes = await node_sizes(monitor)
    for name in (*({drive.node} & nodes.keys()), *connections_of(drive.volume, nodes)):
        await monitor.execute("blockdev-del", {"node-name": name})


async def _use(monitor: "GuestMonitor", drive: Drive, node: str) -> None:
    attachment: dict[str, object] = {"path": drive.qom_path, "property": "drive"}
    if await monitor.execute("qom-get", attachment) == node:
        return  # An interrupted attempt got this far. QEMU aborts if a node replaces itself.
    if drive.bus == "scsi":  # A drive accepts only nodes of its own thread.
        await monitor.execute("x-blockdev-set-iothread", {"node-name": node, "iothread": IO_THREAD})
    await monitor.execute("qom-set", attachment | {"value": node})
