"""What users describe, with the same words in files, in the API and in the store.

Unknown fields are refused also in the store: a controller that does not understand a restriction must not lift it.
"""

from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Annotated, Any, Final, Literal

import msgspec

from plasmacloud.common.network_model.errors import UnknownName

PortNumber = Annotated[int, msgspec.Meta(ge=1, le=65535)]
_subnet = lru_cache(maxsize=4096)(IPv4Network)


class Described(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, rename="kebab"):
    """Base of all that follows."""


class Network(Described, frozen=True):
    """One Ethernet. ``backend`` auto: OVN if a host runs it. ``dns``: asked for names that are not of VMs."""

    subnet: str
    backend: Literal["auto", "ovn", "socket"] = "auto"
    dns: tuple[str, ...] = ()
    mtu: Annotated[int, msgspec.Meta(ge=576, le=1500)] = 1442
    """With OVN: 58 bytes less than between the hosts, for Geneve."""

    @property
    def addresses(self) -> IPv4Network:
        """``subnet``."""
        return _subnet(self.subnet)

    @property
    def gateway(self) -> IPv4Address:
        """Kept for its router."""
        return self.addresses[1]

    @property
    def prober(self) -> IPv4Address:
        """Kept for the health checks of load balancers."""
        return self.addresses[-2]


class Router(Described, frozen=True):
    """Between networks. With an ``address`` (and its prefix length) on an ``uplink`` also outwards, with NAT."""

    networks: tuple[str, ...]
    address: str = ""
    via: str = ""
    uplink: str = "public"

    @property
    def outside(self) -> IPv4Interface | None:
        """``address``."""
        return IPv4Interface(self.address) if self.address else None


class SecurityGroup(Described, frozen=True):
    """Its members, VMs and ports, accept and make only the connections that one of their groups allows."""

    members: tuple[str, ...] = ()
    allow: tuple[str, ...] = ()
    allow_out: tuple[str, ...] = ("any",)


class FloatingAddress(Described, frozen=True):
    """An address on a router's uplink that leads ``to`` a VM or port."""

    address: str
    to: str


class LoadBalancer(Described, frozen=True):
    """An address, in a routed network or on an uplink, whose connections are shared among VMs and ports."""

    address: str
    port: PortNumber
    members: tuple[str, ...] = ()
    member_port: PortNumber | None = None
    protocol: Literal["tcp", "udp"] = "tcp"


class Port(Described, frozen=True):
    """A place on a network for what is no VM, such as a container. Without an ``address`` it is given one."""

    network: str
    host: str
    address: str = ""


KINDS: Final[dict[str, type[Described]]] = {
    "network": Network,
    "router": Router,
    "group": SecurityGroup,
    "floating": FloatingAddress,
    "balancer": LoadBalancer,
    "port": Port,
}


class Topology(Described, frozen=True):
    """All of it, by kind and name. It changes as a whole."""

    network: dict[str, Network] = {}
    router: dict[str, Router] = {}
    group: dict[str, SecurityGroup] = {}
    floating: dict[str, FloatingAddress] = {}
    balancer: dict[str, LoadBalancer] = {}
    port: dict[str, Port] = {}

    def of(self, kind: str) -> dict[str, Any]:
        """All of one of the `KINDS`."""
        found: dict[str, Any] = getattr(self, kind)
        return found

    def find(self, kind: str, name: str) -> Any:
        """Raises `UnknownName`."""
        if name not in self.of(kind):
            raise UnknownName(kind, name, self.of(kind))
        return self.of(kind)[name]

    def with_one(self, kind: str, name: str, described: Described) -> "Topology":
        """Added or replaced."""
        return msgspec.structs.replace(self, **{kind: self.of(kind) | {name: described}})

    def with_all(self, other: "Topology") -> "Topology":
        """Added or replaced."""
        return Topology(**{kind: self.of(kind) | other.of(kind) for kind in KINDS})

    def without(self, kind: str, name: str) -> "Topology":
        """Raises `UnknownName`."""
        self.find(kind, name)
        return msgspec.structs.replace(self, **{kind: {key: it for key, it in self.of(kind).items() if key != name}})

    def router_of(self, network: str) -> str:
        """Empty: it has none."""
        return next((name for name, router in self.router.items() if network in router.networks), "")

    def reachable_from(self, network: str) -> tuple[str, ...]:
        """Networks, itself included."""
        return self.router[router].networks if (router := self.router_of(network)) else (network,)

    def network_at(self, address: str) -> str:
        """Empty: it is in none."""
        wanted = IPv4Address(address)
        return next((name for name, network in self.network.items() if wanted in network.addresses), "")

    def routers_at(self, address: str) -> list[str]:
        """That can answer for an address: the one of its network, or those on its uplink."""
        network, wanted = self.network_at(address), IPv4Address(address)
        return [
            name
            for name, router in sorted(self.router.items())
            if network in router.networks or (router.outside is not None and wanted in router.outside.network)
        ]

    def groups_of(self, member: str) -> dict[str, SecurityGroup]:
        """Without any, nothing is forbidden to it."""
        return {name: group for name, group in self.group.items() if member in group.members}


def differences(before: Topology, after: Topology) -> list[str]:
    """In words."""
    found = []
    for kind in KINDS:
        old, new = before.of(kind), after.of(kind)
        for name in old | new:
            if old.get(name) != new.get(name):
                what = "created" if name not in old else "changed" if name in new else "deleted"
                found.append(f"{kind} {name}: {what}")
    return found
