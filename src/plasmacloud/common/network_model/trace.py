"""Explain step by step whether a connection's first packet is delivered, using only the store's records. No I/O."""

from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import NamedTuple

import msgspec

from plasmacloud.common.authorization.projects import project_of, qualify
from plasmacloud.common.authorization.records import DEFAULT_PROJECT
from plasmacloud.common.network_model.errors import InvalidNetwork, UnknownName
from plasmacloud.common.network_model.health import problems_of_host
from plasmacloud.common.network_model.rules import ANYWHERE, Direction, parse_rule
from plasmacloud.common.network_model.state import NetworkState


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

    Names and addresses are those of ``project``, unless a full name selects another.
    """
    project = next((project_of(name) for name in (source, destination) if "@" in name), project)
    ends = [qualify(name, project) if "." not in name else name for name in (source, destination)]
    project = next((project_of(state.members[name].network) for name in ends if name in state.members), project)
    state = state.of_project(project)
    rule = parse_rule(service, "to")
    if rule.peer != ANYWHERE or (rule.protocol != "icmp" and len(rule.ports) != 1):
        raise InvalidNetwork(f"{service!r} does not describe a single packet", hint="examples: tcp/443, udp/53 or icmp")
    return Packet(_address(state, ends[0]), _address(state, ends[1]), rule.protocol, rule.ports[0], project)


def member_at(state: NetworkState, address: str) -> str:
    """Return the name of the VM or port that has an address, or ""."""
    return next((name for name, member in state.members.items() if member.address == address), "")


def trace(state: NetworkState, packet: Packet) -> list[Step]:
    """Return the packet's steps, up to and including the first that fails."""
    steps = []
    for step in _steps(state.of_project(packet.project), packet):
        steps.append(step)
        if not step.passes:
            break
    return steps


def host_problems(state: NetworkState, packet: Packet) -> list[str]:
    """Return problems on the hosts of both endpoints that could drop a packet even if it passes all steps."""
    state = state.of_project(packet.project)
    ends = [it for it in state.members.values() if it.address in (packet.source, packet.destination)]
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
        router = topology.router_of(here)
        if there and there != here:
            joined = there in topology.reachable_from(here)
            yield Step(joined, f"{f'the router {router}' if joined else 'no router'} connects {here} and {there}")
        elif not there:
            yield _egress(state, router, packet)
    yield from _arrival(state, packet)


def _egress(state: NetworkState, name: str, packet: Packet) -> Step:
    router = state.topology.router.get(name)
    if router is None or router.outside is None:
        return Step(False, "the network has no router with an address on an uplink")
    if not router.via and IPv4Address(packet.destination) not in router.outside.network:
        return Step(False, f"the router {name} has no route beyond {router.outside.network}: set --via")
    if not any(router.uplink in host.uplinks for host in state.hosts.values()):
        return Step(False, f"no host has the uplink {router.uplink}")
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
        if floating or topology.network_at(packet.source) not in topology.router[router].networks:
            yield _egress(state, router, packet._replace(destination=_translated(state, packet.source)))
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
    return Step(bool(member.hosts), f"{name} is {address} in {member.network}, {where}")


def _groups(state: NetworkState, member: str, packet: Packet, direction: Direction) -> Step:
    groups = state.topology.groups_of(member)
    way, peer = ("in", packet.source) if direction == "from" else ("out", packet.destination)
    if not groups or state.topology.network[state.members[member].network].backend != "ovn":
        return Step(True, f"no security group applies to {member}: all {way}bound traffic is allowed")
    for name, group in groups.items():
        for text in group.allow if direction == "from" else group.allow_out:
            rule = parse_rule(text, direction)
            if rule.covers(packet.protocol, packet.port) and any(IPv4Address(peer) in it for it in state.peers(rule)):
                return Step(True, f"the group {name} of {member} allows it {way}: {text}")
    service = "icmp" if packet.protocol == "icmp" else f"{packet.protocol}/{packet.port}"
    return Step(False, f"no group of {member} ({', '.join(groups)}) allows '{service} {direction} {peer}'")
