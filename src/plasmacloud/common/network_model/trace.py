"""Explain step by step whether a connection's first packet is delivered, using only the store's records. No I/O."""

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

import msgspec

from plasmacloud.common.network_model.errors import InvalidNetwork, UnknownName
from plasmacloud.common.network_model.health import member_health, problems_of_host
from plasmacloud.common.network_model.rules import ANYWHERE, Direction, parse_rule
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT

_PORTLESS: Final = ("icmp", "vrrp", "esp")


class Step(msgspec.Struct, frozen=True):
    """One check on a packet's path."""

    passes: bool
    text: str


class Packet(NamedTuple):
    """The first packet of a connection between two IP addresses in the address space of ``project``."""

    source: str
    destination: str
    protocol: str
    port: int
    project: str = DEFAULT_PROJECT


def make_packet(
    state: NetworkState, source: str, destination: str, service: str, project: str = DEFAULT_PROJECT
) -> Packet:
    """Build a packet from names or addresses and a service such as ``tcp/443``. Raises `NetworkError`.

    Names and addresses are those of ``project``, unless a full name selects another. If one end is an IPv6 address,
    a name at the other end stands for its IPv6 address.
    """
    project = next((project_of(name) for name in (source, destination) if "@" in name), project)
    ends = [name if {".", ":"} & set(name) else qualify(name, project) for name in (source, destination)]
    project = next((project_of(state.members[name].network) for name in ends if name in state.members), project)
    state = state.of_project(project)
    rule = parse_rule(service, "to")
    if rule.peer != ANYWHERE or (rule.protocol not in _PORTLESS and len(rule.ports) != 1):
        raise InvalidNetwork(f"{service!r} does not describe a single packet", hint="examples: tcp/443, udp/53 or icmp")
    resolve = _address6 if ":" in source + destination else _address
    return Packet(resolve(state, ends[0]), resolve(state, ends[1]), rule.protocol, rule.ports[0], project)


def member_at(state: NetworkState, address: str) -> str:
    """Return the name of the VM or port that has an address, or ""."""
    return next((name for name, member in state.members.items() if address in (member.address, member.address6)), "")


def trace(state: NetworkState, packet: Packet) -> list[Step]:
    """Return the packet's steps, up to and including the first that fails."""
    steps = []
    for step in (_steps6 if ":" in packet.source else _steps)(state.of_project(packet.project), packet):
        steps.append(step)
        if not step.passes:
            break
    return steps


def host_problems(state: NetworkState, packet: Packet) -> list[str]:
    """Return problems on the hosts of both endpoints that could drop a packet even if it passes all steps."""
    state = state.of_project(packet.project)
    ends = [it for it in state.members.values() if {it.address, it.address6} & {packet.source, packet.destination}]
    hosts = {host for it in ends if state.topology.network[it.network].backend == "ovn" for host in it.hosts}
    return [problem for host in sorted(hosts) for problem in problems_of_host(state, host)]


def _address(state: NetworkState, name: str) -> str:
    for known in (state.members, state.topology.balancer, state.topology.floating):
        if name in known:
            return known[name].address
    try:
        return str(IPv4Address(name))
    except ValueError:
        raise UnknownName("network member", name, state.members) from None


def _address6(state: NetworkState, name: str) -> str:
    try:
        return str(IPv6Address(state.members[name].address6 if name in state.members else name))
    except ValueError:
        raise InvalidNetwork(f"{name[:80]!r} is neither an IPv6 address nor a VM or port that has one") from None


def _steps6(state: NetworkState, packet: Packet) -> Iterator[Step]:
    """Yield the steps of an IPv6 packet, which is never translated."""
    topology = state.topology
    here, there = topology.network_at(packet.source), topology.network_at(packet.destination)
    if here:
        yield _presence(state, packet.source)
        yield _groups(state, member_at(state, packet.source), packet, "to")
    else:
        yield Step(bool(there), f"{packet.source} is an external address" if there else "both addresses are external")
    if not (here and there):
        yield _uplink(state, topology.router_of(here or there), packet.destination if here else packet.source)
    elif here != there:
        yield _routing(state, here, there)
    if there and packet.destination == str(topology.subnets6[there][1]):
        yield Step(packet.protocol == "icmp", f"{packet.destination} is the router, which answers pings only")
    elif there:
        yield _presence(state, packet.destination)
        receiver = member_at(state, packet.destination)
        if not here and not topology.groups_of(receiver):
            yield Step(False, f"{receiver} accepts IPv6 from outside only if a security group's rule names the source")
        yield _groups(state, receiver, packet, "from")


def _steps(state: NetworkState, packet: Packet) -> Iterator[Step]:
    """Yield the steps lazily. Each step may assume that all earlier ones passed."""
    topology, sender = state.topology, member_at(state, packet.source)
    here, there = topology.network_at(packet.source), topology.network_at(packet.destination)
    if not here:
        yield Step(True, f"{packet.source} is an external address")
        if there:
            yield Step(False, f"{there} is private: from outside, use a floating address or a load balancer")
    else:
        yield _presence(state, packet.source)
        yield _groups(state, sender, packet, "to")
        if there and there != here:
            yield _routing(state, here, there)
        elif not there:
            yield _uplink(state, topology.router_of(here), packet.destination)
    yield from _arrival(state, packet)


def _routing(state: NetworkState, here: str, there: str) -> Step:
    joined, router = there in state.topology.reachable_from(here), state.topology.router_of(here)
    return Step(joined, f"{f'the router {router}' if joined else 'no router'} connects {here} and {there}")


def _uplink(state: NetworkState, name: str, external: str) -> Step:
    """Check that a router reaches an external address."""
    router, is_ipv6 = state.topology.router.get(name), ":" in external
    if router is None or (outside := router.outside6 if is_ipv6 else router.outside) is None:
        return Step(False, f"the network has no router with an {'IPv6 ' * is_ipv6}address on an uplink")
    if not (router.via6 if is_ipv6 else router.via) and ip_address(external) not in outside.network:
        return Step(False, f"the router {name} has no route beyond {outside.network}: set --via{'6' * is_ipv6}")
    if not any(router.uplink in host.uplinks for host in state.hosts.values()):
        return Step(False, f"no host has the uplink {router.uplink} in working order")
    return Step(True, f"the router {name} forwards to the uplink {router.uplink}")


def _translated(state: NetworkState, source: str) -> str:
    """Return the source address after NAT."""
    topology, sender = state.topology, member_at(state, source)
    if not sender:
        return source
    shared = topology.router[topology.router_of(state.members[sender].network)].address.partition("/")[0]
    return next((each.address for each in topology.floating.values() if each.to == sender), shared)


def _arrival(state: NetworkState, packet: Packet) -> Iterator[Step]:
    topology, to = state.topology, packet.destination
    floating = [each.to for each in topology.floating.values() if each.address == to]
    balancers = {(str(each.protocol), each.port): each for each in topology.balancer.values() if each.address == to}
    there = topology.network_at(to)
    if floating or balancers:
        balancer = balancers.get((packet.protocol, packet.port))
        router, members = state.behind(to, floating if balancer is None else balancer.members)
        members = {name: member for name, member in members.items() if member.hosts}
        yield Step(bool(members), f"{to} forwards to {', '.join(members) or 'no running member on this port'}")
        if balancer is not None:
            health = member_health(state, balancer)
            if failing := [name for name in members if not health[name].may_serve]:
                members = {name: member for name, member in members.items() if name not in failing}
                left = f"only {', '.join(members)}" if members else "no member"
                yield Step(bool(members), f"the {balancer.service} check fails on {', '.join(failing)}: {left} is used")
        if floating or topology.network_at(packet.source) not in topology.router[router].networks:
            yield _uplink(state, router, _translated(state, packet.source))
            packet = packet._replace(source=_translated(state, packet.source))
        if balancer is not None:
            packet = packet._replace(port=balancer.member_port or balancer.port)
        yield from (_groups(state, name, packet, "from") for name in members)
    elif there and to == str(topology.network[there].gateway) and topology.router_of(there):
        yield Step(packet.protocol == "icmp", f"{to} is the router, which answers pings only")
    elif there:
        yield _presence(state, to)
        yield _groups(state, member_at(state, to), packet, "from")
    elif member_at(state, packet.source):
        yield Step(True, f"the packet leaves the cloud as {_translated(state, packet.source)}")
    else:
        yield Step(False, f"{to} is neither a floating address nor a load balancer")


def _presence(state: NetworkState, address: str) -> Step:
    if not (name := member_at(state, address)):
        return Step(False, f"no VM or port has the address {address}")
    member = state.members[name]
    where = f"on the host {member.hosts[0]}" if member.hosts else "but it is not running"
    if member.is_shared:
        where = f"shared by {', '.join(member.claimants)}" if member.hosts else "but none of its members is running"
    return Step(bool(member.hosts), f"{name} is {address} in {member.network}, {where}")


def _groups(state: NetworkState, member: str, packet: Packet, direction: Direction) -> Step:
    if claimants := state.members[member].claimants:  # The store does not know which of them holds the address.
        steps = [_groups(state, name, packet, direction) for name in claimants]
        return next((step for step in steps if not step.passes), steps[0])
    groups = state.topology.groups_of(member)
    way, peer = ("in", packet.source) if direction == "from" else ("out", packet.destination)
    if not groups or state.topology.network[state.members[member].network].backend != "ovn":
        return Step(True, f"no security group applies to {member}: all {way}bound traffic is allowed")
    for name, group in groups.items():
        for text in group.allow if direction == "from" else group.allow_out:
            rule = parse_rule(text, direction)
            if ":" in peer and rule.icmp_type:
                continue
            subnets = state.peers6(rule, direction) if ":" in peer else state.peers(rule)
            if rule.covers(packet.protocol, packet.port) and any(ip_address(peer) in it for it in subnets):
                return Step(True, f"the group {name} of {member} allows it {way}: {text}")
    service = packet.protocol if packet.protocol in _PORTLESS else f"{packet.protocol}/{packet.port}"
    return Step(False, f"no group of {member} ({', '.join(groups)}) allows '{service} {direction} {peer}'")
