"""The network topology that users define. Files, the API and the store share this schema.

Unknown fields are rejected even in the store: a controller that does not understand a restriction must not lift it.
"""

from collections.abc import Callable
from functools import cached_property, lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from typing import Annotated, Any, Final, Literal

import msgspec

from plasmacloud.common.network_model.errors import UnknownName
from plasmacloud.common.network_model.subnet_index import SubnetIndex
from plasmacloud.identity.projects import project_of, qualify

ETHERNET_MTU: Final = 1500
MAX_MTU: Final = 9000
TUNNEL_OVERHEAD: Final = 58
PortNumber = Annotated[int, msgspec.Meta(ge=1, le=65535)]
_subnet = lru_cache(maxsize=4096)(IPv4Network)
_subnet6 = lru_cache(maxsize=4096)(IPv6Network)
_interface = lru_cache(maxsize=4096)(IPv4Interface)


class Described(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, rename="kebab"):
    """Base class of all topology resources."""


class Network(Described, frozen=True):
    """A layer 2 network. Backend ``auto`` means OVN if any host runs it. ``dns`` servers resolve non-VM names."""

    subnet: str
    backend: Literal["auto", "ovn", "socket"] = "auto"
    dns: tuple[str, ...] = ()
    mtu: Annotated[int, msgspec.Meta(ge=576, le=MAX_MTU)] = 1442
    """With OVN, this must be 58 bytes less than the MTU between hosts, to leave space for Geneve."""
    subnet6: str = ""
    """An IPv6 /64. It takes effect while the network has a router, which sends the router advertisements."""

    @property
    def addresses(self) -> IPv4Network:
        """The parsed ``subnet``."""
        return _subnet(self.subnet)

    @property
    def gateway(self) -> IPv4Address:
        """The address reserved for the network's router."""
        return self.addresses[1]

    @property
    def prober(self) -> IPv4Address:
        """The address reserved as the source of load balancer health checks."""
        return self.addresses[-2]


class Router(Described, frozen=True):
    """A router between networks. With an ``address`` (in CIDR form) on an ``uplink``, it also provides NAT.

    ``address6`` and ``via6`` connect its networks' IPv6 subnets to the same uplink, without NAT.
    """

    networks: tuple[str, ...]
    address: str = ""
    via: str = ""
    uplink: str = "public"
    address6: str = ""
    via6: str = ""

    @property
    def outside(self) -> IPv4Interface | None:
        """The parsed external ``address``, if there is one."""
        return _interface(self.address) if self.address else None

    @property
    def outside6(self) -> IPv6Interface | None:
        """The parsed ``address6``, if there is one."""
        return IPv6Interface(self.address6) if self.address6 else None


class SecurityGroup(Described, frozen=True):
    """A set of rules. Member VMs and ports can accept and open only connections that one of their groups allows."""

    members: tuple[str, ...] = ()
    allow: tuple[str, ...] = ()
    allow_out: tuple[str, ...] = ("any",)


class FloatingAddress(Described, frozen=True):
    """An address on a router's uplink that is translated ``to`` a VM or port."""

    address: str
    to: str


class LoadBalancer(Described, frozen=True):
    """A virtual IP, on a routed network or an uplink, whose connections are distributed across VMs and ports."""

    address: str
    port: PortNumber
    members: tuple[str, ...] = ()
    member_port: PortNumber | None = None
    protocol: Literal["tcp", "udp"] = "tcp"

    @property
    def service(self) -> str:
        """What the members serve, and what their health checks test, such as ``tcp/80``."""
        return f"{self.protocol}/{self.member_port or self.port}"


class Port(Described, frozen=True):
    """An address that is not a VM's own. An empty ``address`` is allocated.

    With a ``host``, it attaches something such as a container. Without one, it is a *shared address*, which any of
    the VMs and ports in ``members`` may claim with a gratuitous ARP.
    """

    network: str
    host: str = ""
    address: str = ""
    members: tuple[str, ...] = ()

    @property
    def is_shared(self) -> bool:
        return not self.host


KINDS: Final[dict[str, type[Described]]] = {
    "network": Network,
    "router": Router,
    "group": SecurityGroup,
    "floating": FloatingAddress,
    "balancer": LoadBalancer,
    "port": Port,
}


class Topology(Described, frozen=True, dict=True):
    """All network resources, by kind and full name. The topology is always updated as a whole.

    Projects may use the same private addresses, so look addresses up in the part that `of_project` returns.
    """

    network: dict[str, Network] = {}
    router: dict[str, Router] = {}
    group: dict[str, SecurityGroup] = {}
    floating: dict[str, FloatingAddress] = {}
    balancer: dict[str, LoadBalancer] = {}
    port: dict[str, Port] = {}

    def of(self, kind: str) -> dict[str, Any]:
        """Return all resources of one of the `KINDS`."""
        found: dict[str, Any] = getattr(self, kind)
        return found

    def find(self, kind: str, name: str) -> Any:
        """Return a resource by kind and name. Raises `UnknownName` if it does not exist."""
        if name not in self.of(kind):
            raise UnknownName(kind, name, self.of(kind))
        return self.of(kind)[name]

    def with_one(self, kind: str, name: str, described: Described) -> "Topology":
        """Return a copy with one resource added or replaced."""
        return msgspec.structs.replace(self, **{kind: self.of(kind) | {name: described}})

    def with_all(self, other: "Topology") -> "Topology":
        """Return a copy with all resources of ``other`` added or replaced."""
        return Topology(**{kind: self.of(kind) | other.of(kind) for kind in KINDS})

    def without(self, kind: str, name: str) -> "Topology":
        """Return a copy without one resource. Raises `UnknownName` if it does not exist."""
        self.find(kind, name)
        return msgspec.structs.replace(self, **{kind: {key: it for key, it in self.of(kind).items() if key != name}})

    @property
    def projects(self) -> set[str]:
        """The projects that own resources."""
        return {project_of(name) for kind in KINDS for name in self.of(kind)}

    def only(self, keep: Callable[[str], bool]) -> "Topology":
        """Return the resources whose full names ``keep`` accepts."""
        return Topology(**{kind: {name: it for name, it in self.of(kind).items() if keep(name)} for kind in KINDS})

    def of_project(self, project: str) -> "Topology":
        return self._by_project.get(project) or Topology()

    def qualified(self, project: str) -> "Topology":
        """Return a copy in which the resources that have plain names belong to ``project``."""
        return Topology(**{kind: {qualify(name, project): it for name, it in self.of(kind).items()} for kind in KINDS})

    def replacing(self, wanted: "Topology", project: str) -> "Topology":
        """Return a copy in which ``project``, and any other that ``wanted`` mentions, has exactly its resources."""
        wanted = wanted.qualified(project)
        replaced = {project, *wanted.projects}
        return self.only(lambda name: project_of(name) not in replaced).with_all(wanted)

    def with_project(self, project: str, source: "Topology") -> "Topology":
        """Return a copy with the resources that one project has in ``source``."""
        return self.only(lambda name: project_of(name) != project).with_all(source.of_project(project))

    def router_of(self, network: str) -> str:
        """Return the name of a network's router, or "" if it has none."""
        return self._router_by_network.get(network, "")

    def reachable_from(self, network: str) -> tuple[str, ...]:
        """Return the networks reachable from ``network``, including itself."""
        return self.router[router].networks if (router := self.router_of(network)) else (network,)

    def network_at(self, address: str) -> str:
        """Return the name of the network that contains an address, or ""."""
        if ":" in address:
            return next((name for name, subnet in self.subnets6.items() if IPv6Address(address) in subnet), "")
        return next(iter(self._networks.at(address)), "")

    @cached_property
    def subnets6(self) -> dict[str, IPv6Network]:
        """The IPv6 subnets that are in effect, by network."""
        return {name: _subnet6(it.subnet6) for name, it in self.network.items() if it.subnet6 and self.router_of(name)}

    def address6(self, network: str, address: str) -> str:
        """Return the IPv6 address that has the host number of an IPv4 address, or "" if the network has no IPv6."""
        if network not in self.subnets6:
            return ""
        return str(self.subnets6[network][int(IPv4Address(address)) & int(self.network[network].addresses.hostmask)])

    def uplinks_at(self, address: str) -> list[str]:
        """Return the uplinks whose subnet, as a router states it, contains an address."""
        return self._uplinks.at(address)

    def serves(self, router: str, address: str) -> bool:
        """Return whether an address is in one of a router's networks or in the subnet of its uplink."""
        outside = self.router[router].outside
        on_uplink = outside is not None and IPv4Address(address) in outside.network
        return on_uplink or self.router_of(self.network_at(address)) == router

    def groups_of(self, member: str) -> dict[str, SecurityGroup]:
        """Return a member's security groups. A member without any is unrestricted."""
        return dict(self._groups_by_member.get(member, {}))

    @cached_property
    def _by_project(self) -> dict[str, "Topology"]:
        parts = {project: Topology() for project in self.projects}
        for kind in KINDS:
            for name, described in self.of(kind).items():
                parts[project_of(name)].of(kind)[name] = described
        return parts

    @cached_property
    def _router_by_network(self) -> dict[str, str]:
        return {network: name for name, router in self.router.items() for network in router.networks}

    @cached_property
    def _networks(self) -> SubnetIndex:
        return SubnetIndex((network.addresses, name) for name, network in self.network.items())

    @cached_property
    def _uplinks(self) -> SubnetIndex:
        return SubnetIndex((it.outside.network, it.uplink) for it in self.router.values() if it.outside is not None)

    @cached_property
    def _groups_by_member(self) -> dict[str, dict[str, SecurityGroup]]:
        groups: dict[str, dict[str, SecurityGroup]] = {}
        for name, group in self.group.items():
            for member in group.members:
                groups.setdefault(member, {})[name] = group
        return groups


def differences(before: Topology, after: Topology) -> list[str]:
    """Return one line for each resource that was created, changed or deleted."""
    found = []
    for kind in KINDS:
        old, new = before.of(kind), after.of(kind)
        for name in old | new:
            if old.get(name) != new.get(name):
                what = "created" if name not in old else "changed" if name in new else "deleted"
                found.append(f"{kind} {name}: {what}")
    return found
