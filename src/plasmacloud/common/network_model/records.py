"""The JSON records that networks keep in the store, and who writes them.

::

    /plasmacloud/vnet/v1/topology     `Topology`    users
    /plasmacloud/vnet/v1/trial        `Topology`    users, on a lease: overrides the topology until the lease expires
    /plasmacloud/vnet/v1/trial@PROJECT              the same for the resources of a project other than ``default``
    /plasmacloud/vnet/v1/allocation   empty         every address allocation, so that concurrent ones conflict
    /plasmacloud/vnet/v1/central      `Central`     hosts: which of them run OVN's databases
    /plasmacloud/vnet/v1/hosts/HOST   `Host`        the host; remains while the host is down
    /plasmacloud/vnet/v1/status/HOST  `HostStatus`  the host, on a lease
    /plasmacloud/vnet/v1/paths/HOST   `PathReport`  the host, on a lease
    /plasmacloud/vnet/v1/moving/INTERFACE/HOST      the source of a migration, on a lease, until the target has all of
                                                    the VM's tracked connections
    /plasmacloud/vnet/v1/vacated/VM   empty         the deletion of a VM whose name stays in the topology

The prefix sorts next to the VM prefix, so one watch covers both and nothing else.
"""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.address import Address

PREFIX: Final = store_keys.NETWORKS
TOPOLOGY: Final = PREFIX + "topology"
TRIAL: Final = PREFIX + "trial"
ALLOCATION: Final = PREFIX + "allocation"
CENTRAL: Final = PREFIX + "central"
HOSTS: Final = store_keys.NETWORK_HOSTS
STATUS: Final = store_keys.LIVE_NETWORK
PATHS: Final = PREFIX + "paths/"
MOVING: Final = PREFIX + "moving/"
VACATED: Final = PREFIX + "vacated/"
CONNECTIONS: Final = store_keys.VNET + "volatile/connections/"
"""The batches of `prismnet.handover`, by target host and interface. They lie outside the range that others watch."""
VMS: Final = store_keys.VMS
OWNERS: Final = store_keys.OWNERS

DATABASES: Final = {"nb": "OVN_Northbound", "sb": "OVN_Southbound"}
CLIENT_PORTS: Final = {"nb": 6641, "sb": 6642}
RAFT_PORTS: Final = {"nb": 6643, "sb": 6644}
VOTERS: Final = 3
TUNNELS: Final = "tunnel network"
"""The name of the path that carries the tunnels. The other paths are named after their uplinks."""


class Voter(msgspec.Struct, frozen=True):
    """A host that runs OVN's databases. ``servers`` maps each database to this host's OVSDB Raft server ID."""

    address: str
    tls: bool
    servers: dict[str, str] = {}

    def remote(self, port: int) -> str:
        """Return the address in OVN's remote syntax."""
        return f"{'ssl' if self.tls else 'tcp'}:{Address(self.address, port)}"


class Central(msgspec.Struct, frozen=True):
    """The hosts that run OVN's databases. ``cluster`` changes whenever the databases are recreated."""

    cluster: str = ""
    voters: dict[str, Voter] = {}

    def remotes(self, database: str) -> str:
        """Return a database's remotes in the form that ``ovn-nbctl --db`` accepts."""
        return ",".join(voter.remote(CLIENT_PORTS[database]) for _, voter in sorted(self.voters.items()))


class Host(msgspec.Struct, frozen=True):
    """A host that runs OVN.

    ``uplinks`` lists only those that work. The ``failed_uplinks`` have no carrier, or do not reach a next hop that
    answers other hosts. ``mtu`` is that of its tunnel link, or 0 if it is unknown.
    """

    address: str
    tunnel_address: str
    uplinks: tuple[str, ...] = ()
    zone: str = ""
    failed_uplinks: tuple[str, ...] = ()
    mtu: int = 0
    name_servers: tuple[str, ...] = ()


class PathReport(msgspec.Struct, frozen=True):
    """What a live host's probes find. A path that has nothing to probe is not mentioned.

    ``responders``: for each path that has just carried a packet, the address that answered. ``silent``: the paths on
    which nothing has answered for seconds. ``isolated``: its tunnel link has failed, while other hosts' links work.
    """

    responders: dict[str, str] = {}
    silent: tuple[str, ...] = ()
    isolated: bool = False


class ProcessStatus(msgspec.Struct, frozen=True):
    """The status of an OVN process. ``state`` is running, leader, follower, or a description of the problem."""

    state: str
    restarts: int = 0

    @property
    def works(self) -> bool:
        return self.state in ("running", "leader", "follower")


class HostStatus(msgspec.Struct, frozen=True):
    """A live host's report.

    ``revision``: the store revision up to which its switch has applied all changes. ``unreachable``: tunnel addresses
    that do not answer BFD. ``gateways``: the active gateway host of each router, reported by the southbound leader.
    ``incarnation`` identifies one run of the reporting process; `plasma server` needs it to consider the role ready.
    ``guard_problem``: why it cannot filter forged router advertisements. ``schemas``: the schema version of each
    database in the OVN that the host has installed. ``failed_checks``: for each member of a load balancer, the services
    (such as ``tcp/80``) whose health check fails, reported by the southbound leader. ``filter_problem``: why it cannot
    restrict its tunnel port to the registered hosts.
    """

    pieces: dict[str, ProcessStatus]
    revision: int = 0
    unreachable: tuple[str, ...] = ()
    gateways: dict[str, str] = {}
    incarnation: str = ""
    guard_problem: str = ""
    schemas: dict[str, str] = {}
    failed_checks: dict[str, list[str]] | None = None
    filter_problem: str = ""


class FurtherNic(msgspec.Struct, frozen=True):
    """A NIC other than the first, which gets no address of a subnet."""

    network: str


class VmDevices(msgspec.Struct, frozen=True):
    """The part of a VM's devices that networks need."""

    nics: tuple[FurtherNic, ...] = ()
    net_limit_mbit: int = 0


class VmSummary(msgspec.Struct, frozen=True):
    """The fields of PlasmaVMC's `VmSpec` and `Owner` that networks need."""

    uuid: str
    segment: str = ""
    host: str = ""
    next_host: str = ""
    phase: str = ""
    next_generation: int = 0
    generation: int = 0
    deleted: bool = False
    devices: VmDevices = VmDevices()
