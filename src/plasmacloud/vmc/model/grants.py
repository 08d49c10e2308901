"""Grants: how storage servers let a guest keep running while the store has no quorum.

A host without a lease must pause its guests, because another instance may start elsewhere. But no instance starts
without a fence, and only a server with a complete replica can record one. A *grant* is one server's promise, for
`GRANT_S` seconds, to record no fence of that generation and to add no server to the complete replicas. With each grant,
the server lists every server that has, or may be about to have, a complete replica.

A guest may run while the keeper holds grants from a set of servers that is closed under these lists (`is_covered`).
This is safe however outdated each server's knowledge is. Take the newest record that any server in the set knows: its
complete replicas are in the set, and it names the granted generation. Only a complete replica writes the next record or
a fence. So the first write that leaves the set would come from a server in the set, which has promised not to make it,
and which would have listed the new server if that write were already under way.

The request is an option of the NBD handshake. It therefore uses the address and the TLS of the disk itself.

The keeper asks once a lease renewal is overdue, because it cannot tell whether it is isolated or the store is down. A
server grants if it cannot reach the store either and knows of no newer generation. The promise survives a restart of
the server. Grants continue briefly after the store returns, while each host gets a new lease and confirms its VMs.

For a disk in Ceph, one grant suffices, because Ceph stores it for all servers. See `vmc.storage.rbd.grants`.
"""

from collections.abc import Collection, Mapping
from enum import Enum
from typing import Final

import msgspec

GRANT_S: Final = 5.0
"""The keeper counts from when it sent the request, and the server from when it answered."""
PROMISE_S: Final = GRANT_S * 1.01
"""How long a server keeps a promise. The excess covers clocks that run at different rates."""

LOCAL_SERVER: Final = "unix:"
"""The prefix of the address of a Ceph pool's server, which is a socket in the host's data directory."""
GRANT_OPTION: Final = 0x504C_0001
"""The number of the NBD option, and the type of its reply. The data of both is JSON."""


class Instance(msgspec.Struct, frozen=True, array_like=True):
    """One generation of a VM."""

    vm: str
    uuid: str
    generation: int


class Ending(Enum):
    """What a primary does for a guest that ends without a lease or grants. See `vmc.host.keeper.isolated_shutdown`."""

    OFFER = "offer"  # nothing yet; it only confirms that it could
    FAIL_WRITES = "fail-writes"
    WRITE_ALONE = "write-alone"


class GrantRequest(msgspec.Struct, frozen=True):
    """A keeper's request for grants. ``endings`` names those of the instances that will never run normally again."""

    instances: tuple[Instance, ...]
    endings: dict[str, Ending] = {}


class GrantReply(msgspec.Struct, frozen=True):
    """A server's reply. For each VM that it grants, ``granted`` lists the servers whose grants are needed."""

    server: str
    granted: dict[str, tuple[str, ...]] = {}
    endings: dict[str, Ending] = {}  # the requested ones that it has carried out, as the primary


def is_covered(grants: Mapping[str, Collection[str]]) -> bool:
    """Return whether grants let a guest run. ``grants`` maps each granting server to the servers that it lists."""
    servers = set(grants)
    while lacking := {server for server in servers if not servers.issuperset(grants[server])}:
        servers -= lacking
    return bool(servers)
