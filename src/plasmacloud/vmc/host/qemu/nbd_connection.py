"""A guest's NBD connection to its disk, as QEMU block nodes.

The guest's device is attached to the pass-through node `disk`. The NBD node below it can be replaced while the guest is
paused or running; a migration target starts without one.
"""

import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from plasmacloud.base.address import parse_address
from plasmacloud.vmc.model.records import Export

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor

DISK: Final = "disk"
DEVICE: Final = "disk0"
RECONNECT_S: Final = 3
"""How long I/O waits for the storage server to come back.

The guest then pauses until the I/O is retried, on the same server or on the one that has taken over.
"""
CONNECT_S: Final = 5
"""How long the initial connection waits for the storage server."""

_NODE_PREFIX: Final = "way-"

Node = dict[str, Any]


def node_prefix(export: Export) -> str:
    """Return the name prefix of all block nodes that connect to this export."""
    return f"{_NODE_PREFIX}{zlib.crc32(f'{export.address}/{export.name}'.encode()):08x}"


def nbd_node(export: Export, credentials: str = "") -> Node:
    """Return the NBD block node for an export. ``credentials`` is the ID of QEMU's TLS object, if any.

    The node name depends on both the export and the credentials.
    """
    server = parse_address(export.address, what="address of the pool")
    return {
        "driver": "nbd",
        "node-name": ".".join(filter(None, [node_prefix(export), credentials.rpartition("-")[2]])),
        "server": {"type": "inet", "host": server.host, "port": str(server.port), "keep-alive": True},
        "export": export.name,
        "reconnect-delay": RECONNECT_S,
        "open-timeout": CONNECT_S,
        "discard": "unmap",
        **({"tls-creds": credentials} if credentials else {}),
    }


def placeholder_node() -> Node:
    """Return a placeholder node for a paused guest that must not reach its disk yet."""
    return {"driver": "null-co", "node-name": f"{_NODE_PREFIX}none", "size": 512}


def disk(below: Node) -> Node:
    """Return the guest's disk node on top of the node ``below``."""
    return {"driver": "raw", "node-name": DISK, "file": below["node-name"], "discard": "unmap"}


async def has_other_connections(monitor: "GuestMonitor", wanted: Node) -> bool:
    """Return whether the guest has disk connections other than ``wanted``. Raises `MonitorError`."""
    nodes = await monitor.execute("query-named-block-nodes", {"flat": True})
    disk_nodes = {str(node["node-name"]) for node in nodes if str(node["node-name"]).startswith(_NODE_PREFIX)}
    return not disk_nodes <= {wanted["node-name"]}


def stale_connections(connections: Iterable[Node], keep: str) -> list[Node]:
    """Select from `query-yank`'s result the disk connections whose node names do not start with ``keep``.

    I/O on a yanked connection fails `RECONNECT_S` later, and is retried on the guest's current connection.
    """
    disk_nodes = [each for each in connections if str(each.get("node-name", "")).startswith(_NODE_PREFIX)]
    return [each for each in disk_nodes if not each["node-name"].startswith(keep)]


async def attach(monitor: "GuestMonitor", wanted: Node) -> None:
    """Make ``wanted`` the guest's only disk connection. Raises `MonitorError`.

    This is safe to interrupt and repeat. It waits for I/O in flight on the old connection.
    """
    name = wanted["node-name"]
    nodes = {node["node-name"] for node in await monitor.execute("query-named-block-nodes", {"flat": True})}
    if name not in nodes:
        await monitor.execute("blockdev-add", wanted)
    # `blockdev-reopen` would flush the old connection and fail if its server is gone, so switch the device's node.
    await _use(monitor, name)
    if DISK in nodes:
        await monitor.execute("blockdev-del", {"node-name": DISK})
    await monitor.execute("blockdev-add", disk(wanted))
    await _use(monitor, DISK)
    for old in nodes - {name}:
        if old.startswith(_NODE_PREFIX):
            await monitor.execute("blockdev-del", {"node-name": old})


async def _use(monitor: "GuestMonitor", node: str) -> None:
    path = f"/machine/peripheral/{DEVICE}/virtio-backend"
    await monitor.execute("qom-set", {"path": path, "property": "drive", "value": node})
