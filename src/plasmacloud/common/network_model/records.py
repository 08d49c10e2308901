"""What networks keep in the store, as JSON.

::

    /plasmacloud/vnet/v1/topology     `Topology`    users
    /plasmacloud/vnet/v1/trial        `Topology`    users, on a lease: holds in its place, unless the lease runs out
    /plasmacloud/vnet/v1/allocation   empty         written by whoever gives a VM an address, so that others notice
    /plasmacloud/vnet/v1/central      `Central`     hosts: which of them keep OVN's databases
    /plasmacloud/vnet/v1/hosts/HOST   `Host`        the host; stays when it is gone
    /plasmacloud/vnet/v1/status/HOST  `HostStatus`  the host, on a lease

The prefix sorts next to that of VMs: one watch covers both, and nothing else.
"""

from typing import Final

import msgspec

from plasmacloud.base.address import Address

PREFIX: Final = "/plasmacloud/vnet/v1/"
TOPOLOGY: Final = PREFIX + "topology"
TRIAL: Final = PREFIX + "trial"
ALLOCATION: Final = PREFIX + "allocation"
CENTRAL: Final = PREFIX + "central"
HOSTS: Final = PREFIX + "hosts/"
STATUS: Final = PREFIX + "status/"
VMS: Final = "/plasmacloud/vmc/v1/vms/"
OWNERS: Final = "/plasmacloud/vmc/v1/owners/"

DATABASES: Final = {"nb": "OVN_Northbound", "sb": "OVN_Southbound"}
CLIENT_PORTS: Final = {"nb": 6641, "sb": 6642}
RAFT_PORTS: Final = {"nb": 6643, "sb": 6644}
VOTERS: Final = 3


class Voter(msgspec.Struct, frozen=True):
    """A host with OVN's databases. ``servers``: by database, the id that its file has in OVSDB's Raft."""

    address: str
    tls: bool
    servers: dict[str, str] = {}

    def remote(self, port: int) -> str:
        """As OVN's programs take it."""
        return f"{'ssl' if self.tls else 'tcp'}:{Address(self.address, port)}"


class Central(msgspec.Struct, frozen=True):
    """``cluster``: another one each time that the databases are made from nothing."""

    cluster: str = ""
    voters: dict[str, Voter] = {}

    def remotes(self, database: str) -> str:
        """For ``ovn-nbctl --db`` and its like."""
        return ",".join(voter.remote(CLIENT_PORTS[database]) for _, voter in sorted(self.voters.items()))


class Host(msgspec.Struct, frozen=True):
    """``uplinks``: those whose cable is plugged in."""

    address: str
    tunnel_address: str
    uplinks: tuple[str, ...] = ()


class Piece(msgspec.Struct, frozen=True):
    """One of OVN's processes. ``state``: running, leader, follower; else what is wrong with it."""

    state: str
    restarts: int = 0

    @property
    def works(self) -> bool:
        """Whether nothing is wrong."""
        return self.state in ("running", "leader", "follower")


class HostStatus(msgspec.Struct, frozen=True):
    """``revision``: of the store, up to which its switch has all changes. ``unreachable``: tunnel addresses that do
    not answer BFD. ``gateways``: the host that each router's uplink is on; said by the southbound leader."""

    pieces: dict[str, Piece]
    revision: int = 0
    unreachable: tuple[str, ...] = ()
    gateways: dict[str, str] = {}


class VmFacts(msgspec.Struct, frozen=True):
    """What matters here of PlasmaVMC's `VmSpec`, and of its `Owner`."""

    uuid: str
    segment: str = ""
    host: str = ""
    next_host: str = ""
    phase: str = ""
    next_generation: int = 0
    generation: int = 0
