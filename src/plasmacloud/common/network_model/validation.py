"""Validate a topology, on its own and against the existing VMs. No I/O.

Validated names and addresses contain no special characters, so they are safe to embed in OVN match expressions.
"""

import re
from collections import Counter
from ipaddress import IPv4Address, IPv4Network, ip_network
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from plasmacloud.common.network_model.addresses import free_address, holders
from plasmacloud.common.network_model.dual_stack import (
    check_address6,
    check_routed_prefixes,
    check_router_mtus,
    check_subnet6,
)
from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.common.network_model.occupancy import numbers_of
from plasmacloud.common.network_model.projects import check_uplinks, with_full_references
from plasmacloud.common.network_model.rules import Rule, normalized, parse_rule
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import (
    ETHERNET_MTU,
    KINDS,
    TUNNEL_OVERHEAD,
    Described,
    FloatingAddress,
    LoadBalancer,
    Network,
    Port,
    Router,
    SecurityGroup,
    Topology,
)
from plasmacloud.identity.projects import is_full_name, project_of, short_name

MAX_PER_KIND: Final = 1000
HOST_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?")
_SPECIAL: Final = tuple(map(IPv4Network, ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")))
_HOST_OR_MEMBERS: Final = "use --host to attach a container, or --member for an address that VMs share"
_NEEDS_OVN: Final = "socket networks only provide addresses and DHCP; for OVN, run `plasma network serve` on the hosts"


def checked(state: NetworkState, wanted: Topology) -> Topology:
    """Validate a topology, and return it with back ends and port addresses filled in. Raises `NetworkError`.

    Each project that differs from ``state`` is validated alone, so that no error mentions another project.
    """
    wanted = with_full_references(wanted)
    changed = [
        it
        for it in sorted(wanted.projects | state.topology.projects)
        if wanted.of_project(it) != state.topology.of_project(it)
    ]
    for project in changed:
        wanted = wanted.with_project(project, _checked_project(state.of_project(project), wanted.of_project(project)))
    for project in changed:
        unconfirmed = state.confirmed.only(lambda name: project_of(name) in state.trials)
        check_uplinks(project, wanted.of_project(project), (wanted, unconfirmed))
        check_routed_prefixes(project, wanted.of_project(project), (wanted, unconfirmed))
    return wanted


def _checked_project(state: NetworkState, wanted: Topology) -> Topology:
    for kind in KINDS:
        if len(wanted.of(kind)) > MAX_PER_KIND:
            raise InvalidNetwork(f"more than {MAX_PER_KIND} resources of kind {kind!r}")
        for name, described in wanted.of(kind).items():
            check_one(kind, name, described)
    wanted = _with_backends(state, wanted)
    _check_subnets(wanted)
    _check_references(wanted)
    check_router_mtus(wanted)
    _check_mtus(state, wanted)
    _check_shared_addresses(state.topology, wanted)
    _check_vms(state, wanted)
    wanted = _with_addresses(state, wanted)
    _check_addresses(state, wanted)
    _check_members(state.with_topology(wanted), state)
    return replace(wanted, group={name: _tidy(group) for name, group in wanted.group.items()})


def check_name(name: str, most: int = 32) -> None:
    """Raise `InvalidNetwork` unless ``name`` is a valid name of at most ``most`` characters."""
    if len(name) > most or not _NAME.fullmatch(name):
        hint = f"use up to {most} lower-case letters, digits and hyphens, with a letter or digit at both ends"
        raise InvalidNetwork(f"{name[:80]!r} is not a valid name", hint=hint)


def check_full_name(name: str, most: int = 32) -> None:
    """Like `check_name`, but the name may be followed by that of its project."""
    check_name(short_name(name), most)
    if not is_full_name(name, _NAME):
        raise InvalidNetwork(
            f"{name[:80]!r} is not a valid name", hint="write NAME@PROJECT, or only NAME in the project default"
        )


def check_one(kind: str, name: str, described: Described) -> None:
    """Validate one resource in isolation. Raises `InvalidNetwork`."""
    check_full_name(name)
    try:
        match described:
            case Network():
                _check_network(name, described)
            case Router():
                _check_router(described)
            case SecurityGroup():
                _rules(described)
            case Port():
                _check_port(described)
            case FloatingAddress() | LoadBalancer():
                IPv4Address(described.address)
        for member in members_named(described):
            check_full_name(member, 40)
    except ValueError as error:
        raise InvalidNetwork(f"{kind} {name}: {error}", hint="use IPv4, such as 10.0.0.5 or 10.0.0.0/24") from None
    except InvalidNetwork as error:
        raise InvalidNetwork(f"{kind} {name}: {error}", hint=error.hint) from None


def members_named(described: Described) -> tuple[str, ...]:
    """Return the names of the VMs and ports that a resource refers to. They need not exist yet."""
    if isinstance(described, SecurityGroup | LoadBalancer | Port):
        return described.members
    return (described.to,) if isinstance(described, FloatingAddress) else ()


def _rules(group: SecurityGroup) -> list[Rule]:
    return [*(parse_rule(rule, "from") for rule in group.allow), *(parse_rule(rule, "to") for rule in group.allow_out)]


def _tidy(group: SecurityGroup) -> SecurityGroup:
    lists = (group.members, group.allow, group.allow_out)
    return SecurityGroup(*(tuple(dict.fromkeys(map(normalized, each))) for each in lists))


def _check_network(name: str, network: Network) -> None:
    if short_name(name) in ("none", "user"):
        raise InvalidNetwork("this name is reserved by `plasma vm create --network`")
    if not 8 <= network.addresses.prefixlen <= 29:
        raise InvalidNetwork(f"{network.subnet} must have a prefix length from /8 to /29", hint="example: 10.0.0.0/24")
    if any(map(network.addresses.overlaps, _SPECIAL)):
        raise InvalidNetwork(f"{network.subnet} overlaps a reserved address range")
    if len([*map(IPv4Address, network.dns)]) > 8:
        raise InvalidNetwork("more than 8 name servers")
    check_subnet6(network)


def _check_port(port: Port) -> None:
    check_full_name(port.network)
    if port.host and not HOST_NAME.fullmatch(port.host):
        raise InvalidNetwork(f"{port.host!r} is not a valid host name")
    if port.host and port.members:
        raise InvalidNetwork("a port cannot have both a host and members", hint=_HOST_OR_MEMBERS)
    if port.address:
        IPv4Address(port.address)


def _check_router(router: Router) -> None:
    check_name(router.uplink)
    for name in router.networks:
        check_full_name(name)
    outside = router.outside
    if outside is not None and outside.network.prefixlen == 32:
        raise InvalidNetwork(f"{router.address} has no prefix length", hint=f"example: {outside.ip}/24")
    if router.via and (outside is None or IPv4Address(router.via) not in outside.network):
        raise InvalidNetwork(f"next hop {router.via} requires an external address in the same subnet")
    check_address6(router)


def _with_backends(state: NetworkState, wanted: Topology) -> Topology:
    networks = {}
    for name, network in wanted.network.items():
        before, backend = state.topology.network.get(name), network.backend
        if backend == "auto":
            backend = before.backend if before is not None else "ovn" if state.hosts else "socket"
        if backend == "socket" and network != Network(network.subnet, network.backend):
            raise NetworkError(f"network {name}: IPv6, name servers and an MTU need OVN", hint=_NEEDS_OVN)
        networks[name] = replace(network, backend=backend, subnet=str(network.addresses))
    return replace(wanted, network=networks)


def hosts_below_mtu(state: NetworkState, network: Network) -> list[str]:
    """Return the hosts whose tunnel links are too small for a network with jumbo frames."""
    needed = network.mtu + TUNNEL_OVERHEAD if network.mtu > ETHERNET_MTU else 0
    return sorted(name for name, host in state.hosts.items() if host.mtu < needed)


def _check_mtus(state: NetworkState, wanted: Topology) -> None:
    for name, network in wanted.network.items():
        before = state.topology.network.get(name)
        if (before is None or before.mtu < network.mtu) and (small := hosts_below_mtu(state, network)):
            raise NetworkError(
                f"network {name}: an MTU of {network.mtu} needs {network.mtu + TUNNEL_OVERHEAD} on the tunnel link "
                f"of every host, but {small[0]} has {state.hosts[small[0]].mtu or 'not reported its MTU'}",
                hint="raise the MTU of those links and their switches, or choose a smaller one",
            )


def _check_subnets(wanted: Topology) -> None:
    named = [(text, f"the network {name}") for name, it in wanted.network.items() for text in (it.subnet, it.subnet6)]
    named += [(text, f"the uplink {it.uplink}") for it in wanted.router.values() for text in (it.address, it.address6)]
    subnets = {(ip_network(text, strict=False), owner) for text, owner in named if text}
    for (one, whose), (other, others) in pairwise(sorted(subnets, key=lambda each: (each[0].version, each))):
        if one.overlaps(other):
            raise NetworkError(f"{other} of {others} overlaps {one} of {whose}", hint="choose another subnet")


def _check_references(wanted: Topology) -> None:
    routed = [(f"router {name}", network) for name, router in wanted.router.items() for network in router.networks]
    for user, network in (*routed, *((f"port {name}", port.network) for name, port in wanted.port.items())):
        if network not in wanted.network:
            raise NetworkError(f"{user} needs the network {network}, which would not exist")
        if wanted.network[network].backend != "ovn":
            raise NetworkError(f"{user}: {network} is a socket network", hint=_NEEDS_OVN)
    for name, group in wanted.group.items():
        if name in wanted.network:
            raise NetworkError(f"a group and a network cannot both be called {name}: rules would be ambiguous")
        for rule in _rules(group):
            if isinstance(rule.peer, str) and rule.peer not in wanted.group and rule.peer not in wanted.network:
                raise NetworkError(f"group {name} needs a group or network {rule.peer!r}, which would not exist")
    for words, names in (
        ("the network {} would have two routers", [network for _, network in routed]),
        ("{} would have two floating addresses", [each.to for each in wanted.floating.values()]),
        ("{} would have two balancers", [f"{it.address} {it.protocol}/{it.port}" for it in wanted.balancer.values()]),
        ("a port and a balancer cannot both be called {}", [*wanted.port, *wanted.balancer]),
    ):
        for name, times in Counter(names).items():
            if times > 1:
                raise NetworkError(words.format(name))


def _check_shared_addresses(before: Topology, wanted: Topology) -> None:
    shared = {name for name, port in wanted.port.items() if port.is_shared}
    for name in sorted(shared):  # An existing shared address may lose its last member.
        if not wanted.port[name].members and not (name in before.port and before.port[name].is_shared):
            raise InvalidNetwork(f"port {name} needs a host or members", hint=_HOST_OR_MEMBERS)
    for kind in ("group", "balancer", "port"):
        for name, described in wanted.of(kind).items():
            if nested := shared.intersection(described.members):
                problem = f"{kind} {name}: the shared address {min(nested)} cannot be a member"
                raise NetworkError(problem, hint="add the VMs that share it instead")


def _check_vms(state: NetworkState, wanted: Topology) -> None:
    for vm, network in state.unaddressed:
        hint = f"first take the VM off that network (see `plasma vm nic list {vm}`) and stop it, or delete it"
        if network in wanted.network and network not in state.topology.network:
            raise NetworkError(f"the VM {vm} already uses an implicit network named {network}", hint=hint)
        if network in state.topology.network and network not in wanted.network:
            raise NetworkError(f"the VM {vm} is on the network {network}", hint=hint)
    for vm, segment in state.segments:
        hint = f"first detach the VM (`plasma vm set {vm} --network none`, then stop it) or delete it"
        if (card := parse_nic(segment)) and (before := state.topology.network.get(card.network)) is not None:
            after = wanted.network.get(card.network)
            if after is None or (after.subnet, after.backend) != (before.subnet, before.backend):
                raise NetworkError(f"the VM {vm} is on the network {card.network}", hint=hint)
            if vm in wanted.port or vm in wanted.balancer:
                raise NetworkError(f"{vm} is the name of a VM", hint="choose another name")


def _with_addresses(state: NetworkState, wanted: Topology) -> Topology:
    ports, taken = dict(wanted.port), numbers_of(*dict(holders(state, wanted)), *dict(holders(state, state.topology)))
    for name, port in wanted.port.items():
        if not port.address:
            before = state.topology.port.get(name)
            kept = before.address if before is not None and wanted.network_at(before.address) == port.network else ""
            ports[name] = replace(port, address=kept or free_address(port.network, wanted.network[port.network], taken))
            taken |= numbers_of(ports[name].address)
    return replace(wanted, port=ports)


def _check_addresses(state: NetworkState, wanted: Topology) -> None:
    seen: dict[str, str] = {}
    for address, holder in holders(state, wanted):
        if seen.setdefault(address, holder) != holder:
            raise NetworkError(f"{address} cannot be used for both {seen[address]} and {holder}")
    for name, port in wanted.port.items():
        if wanted.network_at(port.address) != port.network:
            raise NetworkError(f"port {name}: {port.address} is not in {wanted.network[port.network].subnet}")
    for name, floating in wanted.floating.items():
        if wanted.network_at(floating.address) or not wanted.uplinks_at(floating.address):
            raise NetworkError(f"floating {name} needs a router whose uplink subnet contains {floating.address}")
    for name, balancer in wanted.balancer.items():
        if not (wanted.uplinks_at(balancer.address) or wanted.router_of(wanted.network_at(balancer.address))):
            raise NetworkError(f"balancer {name} needs a router whose networks or uplink contain {balancer.address}")


def _check_members(after: NetworkState, before: NetworkState) -> None:
    """Reject members that this change makes unreachable. VMs that move away later are reported by `health`."""
    for kind in ("group", "floating", "balancer", "port"):
        for name, described in after.topology.of(kind).items():
            old = before.topology.of(kind).get(name)
            if lost := {*out_of_reach(after, described)}.difference(out_of_reach(before, old) if old else ()):
                where = _reach_of(described)
                raise NetworkError(f"{kind} {name}: {min(lost)} would not be {where}", hint="see `plasma network list`")


def _reach_of(described: Described) -> str:
    if isinstance(described, FloatingAddress | LoadBalancer):
        return f"behind the router of {described.address}"
    return f"on the network {described.network}" if isinstance(described, Port) else "on an OVN network"


def out_of_reach(state: NetworkState, described: Described) -> list[str]:
    """Return the existing members on which a resource has no effect."""
    names = [name for name in members_named(described) if name in state.vms or name in state.members]
    if isinstance(described, FloatingAddress | LoadBalancer):
        reached = state.behind(described.address, names)[1]
        return [name for name in names if name not in reached]
    if isinstance(described, Port):
        return [name for name in names if name not in state.members or state.members[name].network != described.network]
    networks = {
        name: state.topology.network.get(state.members[name].network) for name in names if name in state.members
    }
    return [name for name in names if (network := networks.get(name)) is None or network.backend != "ovn"]
