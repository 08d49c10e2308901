"""The way from a guest to its disk: an export of the pool, behind a node of QEMU that stays.

The guest's device sits on the node `disk`, which only passes on what it gets. What is below it can be changed while the
guest is there, paused or running: a guest that arrives from another host gets its way when it has one.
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
"""How long the guest's requests wait for the pool's server to come back. Then the guest stands still, until they are
tried again: where they were, or on the server that has taken the disk over."""
CONNECT_S: Final = 5
"""The same at the start."""

_WAY: Final = "way-"

Node = dict[str, Any]


def way_name(export: Export) -> str:
    """How the names of all nodes that reach this export begin."""
    return f"{_WAY}{zlib.crc32(f'{export.address}/{export.name}'.encode()):08x}"


def way(export: Export, credentials: str = "") -> Node:
    """The node that reaches this export. ``credentials``: QEMU's name for them, where the server speaks TLS.

    Another export has a node of another name, and so has the same one with other credentials.
    """
    server = parse_address(export.address, what="address of the pool")
    return {
        "driver": "nbd",
        "node-name": ".".join(filter(None, [way_name(export), credentials.rpartition("-")[2]])),
        "server": {"type": "inet", "host": server.host, "port": str(server.port), "keep-alive": True},
        "export": export.name,
        "reconnect-delay": RECONNECT_S,
        "open-timeout": CONNECT_S,
        "discard": "unmap",
        **({"tls-creds": credentials} if credentials else {}),
    }


def no_way() -> Node:
    """For a guest that must not reach its disk yet, and does not run."""
    return {"driver": "null-co", "node-name": f"{_WAY}none", "size": 512}


def disk(below: Node) -> Node:
    """The guest's disk, on top of a way."""
    return {"driver": "raw", "node-name": DISK, "file": below["node-name"], "discard": "unmap"}


async def has_others(monitor: "GuestMonitor", wanted: Node) -> bool:
    """Whether the guest has other ways than this one. Raises `MonitorError`."""
    nodes = await monitor.execute("query-named-block-nodes", {"flat": True})
    ways = {str(node["node-name"]) for node in nodes if str(node["node-name"]).startswith(_WAY)}
    return not ways <= {wanted["node-name"]}


def broken_off(connections: Iterable[Node], keep: str) -> list[Node]:
    """Of the connections that QEMU can be told to break off (`query-yank`): those to the disk, but for one export.

    ``keep``: how the names of that one's nodes begin (`way_name`).
    What waits for them fails `RECONNECT_S` later, and is tried again on the way that the guest has then.
    """
    ways = [each for each in connections if str(each.get("node-name", "")).startswith(_WAY)]
    return [each for each in ways if not each["node-name"].startswith(keep)]


async def attach(monitor: "GuestMonitor", wanted: Node) -> None:
    """Let the guest reach its disk by this way, and by no other. Raises `MonitorError`.

    It may be interrupted and begun again. While requests are under way on the old way it waits for them.
    """
    name = wanted["node-name"]
    nodes = {node["node-name"] for node in await monitor.execute("query-named-block-nodes", {"flat": True})}
    if name not in nodes:
        await monitor.execute("blockdev-add", wanted)
    # `blockdev-reopen` would flush the old way first, and fail when its server is gone. So the device changes its node.
    await _use(monitor, name)
    if DISK in nodes:
        await monitor.execute("blockdev-del", {"node-name": DISK})
    await monitor.execute("blockdev-add", disk(wanted))
    await _use(monitor, DISK)
    for old in nodes - {name}:
        if old.startswith(_WAY):
            await monitor.execute("blockdev-del", {"node-name": old})


async def _use(monitor: "GuestMonitor", node: str) -> None:
    path = f"/machine/peripheral/{DEVICE}/virtio-backend"
    await monitor.execute("qom-set", {"path": path, "property": "drive", "value": node})
