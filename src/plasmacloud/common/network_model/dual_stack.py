"""Validate the IPv6 settings of a topology. No I/O.

A subnet is *routed* if its router has an ``address6``. The uplink then sees its addresses, so it must be unique among
all projects. Other IPv6 subnets are as private as the IPv4 ones.
"""

from collections.abc import Callable, Iterable
from ipaddress import IPv6Address, IPv6Interface, IPv6Network
from typing import Final, TypeVar

from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError
from plasmacloud.common.network_model.topology import Network, Router, Topology

T = TypeVar("T")
UNICAST: Final = (IPv6Network("2000::/3"), IPv6Network("fc00::/7"))
"""The global and the unique local addresses."""
_MIN_MTU: Final = 1280


def check_subnet6(network: Network) -> None:
    """Raise `InvalidNetwork` if a network cannot have its IPv6 subnet."""
    if not network.subnet6:
        return
    subnet = _parse(IPv6Network, network.subnet6, "2001:db8:1::/64")
    if subnet.prefixlen != 64 or not any(map(subnet.subnet_of, UNICAST)):
        raise InvalidNetwork(f"{subnet} is not a global or unique local /64", hint="example: fd00:1::/64")
    if network.mtu < _MIN_MTU:
        raise InvalidNetwork(f"IPv6 needs an MTU of at least {_MIN_MTU}")


def check_address6(router: Router) -> None:
    """Raise `InvalidNetwork` if a router cannot have its external IPv6 address or next hop."""
    if router.address6:
        outside = _parse(IPv6Interface, router.address6, "2001:db8::10/64")
        if outside.network.prefixlen == 128 or not any(map(outside.network.subnet_of, UNICAST)):
            problem = f"{router.address6} is not a global or unique local address with a prefix length"
            raise InvalidNetwork(problem, hint="example: 2001:db8::10/64")
        if not router.address:
            raise InvalidNetwork("an external IPv6 address requires an external IPv4 address", hint="set --address")
    if router.via6:
        via, own = _parse(IPv6Address, router.via6, "2001:db8::1"), router.outside6
        if own is None or via == own.ip or not (via.is_link_local or via in own.network):
            raise InvalidNetwork(f"next hop {via} requires another external IPv6 address on the same link")


def _parse(parse: Callable[[str], T], text: str, example: str) -> T:
    if "%" in text:  # Python accepts any text as a zone, and would pass it on to OVN.
        raise InvalidNetwork(f"{text[:80]!r} must not have a zone", hint=f"example: {example}")
    try:
        return parse(text)
    except ValueError as error:
        raise InvalidNetwork(str(error), hint=f"use IPv6, such as {example}") from None


def check_router_mtus(topology: Topology) -> None:
    """Raise `NetworkError` if a router's uplink, which has the lowest MTU of its networks, cannot carry IPv6."""
    for name, router in topology.router.items():
        if router.address6 and any(topology.network[each].mtu < _MIN_MTU for each in router.networks):
            raise NetworkError(f"router {name}: IPv6 needs an MTU of at least {_MIN_MTU} on all its networks")


def routed_prefixes(topology: Topology) -> set[tuple[str, IPv6Network]]:
    """Return the routers' external addresses and the routed subnets, each with its uplink."""
    prefixes = set()
    for router in topology.router.values():
        if router.outside6 is not None:
            subnets = (topology.subnets6[name] for name in router.networks if name in topology.subnets6)
            prefixes |= {(router.uplink, prefix) for prefix in (IPv6Network(router.outside6.ip), *subnets)}
    return prefixes


def check_routed_prefixes(project: str, own: Topology, topologies: Iterable[Topology]) -> None:
    """Refuse prefixes that another project routes in one of the topologies, without naming that project."""
    others = (topology.of_project(other) for topology in topologies for other in topology.projects - {project})
    taken = {prefix for other in others for _, prefix in routed_prefixes(other)}
    for _, prefix in sorted(routed_prefixes(own)):
        if any(map(prefix.overlaps, taken)):
            raise NetworkError(f"{prefix} is already in use on an uplink", hint="choose another address or subnet")
