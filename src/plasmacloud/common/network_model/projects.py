"""The rules between projects that share one topology. No I/O.

Each project has an address space of its own, and its resources refer only to each other. Projects meet on uplinks
alone, where every address has one holder.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.identity.project_limits import ProjectLimits, parse_uplink_range
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT

MAX_PROJECT_BYTES: Final = 64 << 10
"""The share of the topology's record that a project other than ``default`` may fill."""


def uplink_addresses(topology: Topology) -> set[tuple[str, str]]:
    """Return the uplinks and addresses that the resources of one project occupy."""
    found = {(it.uplink, str(it.outside.ip)) for it in topology.router.values() if it.outside is not None}
    for address in (it.address for kind in ("floating", "balancer") for it in topology.of(kind).values()):
        if not topology.network_at(address):
            found |= {(uplink, address) for uplink in topology.uplinks_at(address)}
    return found


def check_share(project: str, before: Topology, after: Topology, limits: ProjectLimits) -> None:
    """Refuse new uplink addresses that a project has not been given, and growth past its share of the record."""
    ranges = [parse_uplink_range(each) for each in limits.uplink_addresses]
    for uplink, address in sorted(uplink_addresses(after) - uplink_addresses(before)):
        if not any(uplink == name and IPv4Address(address) in addresses for name, addresses in ranges):
            allow = f"a cluster administrator can run `plasma quota set {project} --allow-addresses {uplink}:{address}`"
            raise NetworkError(
                f"the project {project} may not use the address {address} on the uplink {uplink}",
                hint=f"it may use {', '.join(limits.uplink_addresses)}" if ranges else allow,
            )
    check_size(project, before, after)


def check_size(project: str, before: Topology, after: Topology) -> None:
    """Refuse growth of a project's resources past its share of the record."""
    if len(msgspec.json.encode(after)) > max(MAX_PROJECT_BYTES, len(msgspec.json.encode(before))):
        raise InvalidNetwork(f"the network resources of {project} exceed the limit of {MAX_PROJECT_BYTES >> 10} KiB")


def check_uplinks(project: str, own: Topology, topologies: Iterable[Topology]) -> None:
    """Refuse uplink addresses that another project holds in one of the topologies, without naming that project."""
    taken, used = set(_held_by_others(project, topologies)), {address for _, address in uplink_addresses(own)}
    for address in sorted(used & taken):
        raise NetworkError(f"{address} is already in use on the uplink", hint="choose another address")


def _held_by_others(project: str, topologies: Iterable[Topology]) -> Iterator[str]:
    for topology in topologies:
        for other in topology.projects - {project}:
            part = topology.of_project(other)
            yield from (address for _, address in uplink_addresses(part))
            if other == DEFAULT_PROJECT:
                yield from (router.via for router in part.router.values())


def with_full_references(topology: Topology) -> Topology:
    """Resolve each resource's references in its own project. Raises `InvalidNetwork` for one that leaves it."""

    def full(owner: str, reference: str) -> str:
        name = qualify(reference, project_of(owner))
        if reference and project_of(name) != project_of(owner):
            raise InvalidNetwork(f"{owner} cannot refer to {reference[:80]!r}, which is not in its project")
        return name

    def each(owner: str, references: Iterable[str]) -> tuple[str, ...]:
        return tuple(full(owner, reference) for reference in references)

    def rules(owner: str, texts: Iterable[str]) -> tuple[str, ...]:
        def rule(text: str) -> str:
            words = text.lower().split()
            names_peer = len(words) == 3 and not {".", ":"} & set(words[2])
            peer = full(owner, words[2]) if names_peer else ""
            return " ".join((*words[:2], peer)) if names_peer and peer != words[2] else text

        return tuple(map(rule, texts))

    return replace(
        topology,
        router={name: replace(it, networks=each(name, it.networks)) for name, it in topology.router.items()},
        group={
            name: replace(
                it, members=each(name, it.members), allow=rules(name, it.allow), allow_out=rules(name, it.allow_out)
            )
            for name, it in topology.group.items()
        },
        floating={name: replace(it, to=full(name, it.to)) for name, it in topology.floating.items()},
        balancer={name: replace(it, members=each(name, it.members)) for name, it in topology.balancer.items()},
        port={
            name: replace(it, network=full(name, it.network), members=each(name, it.members))
            for name, it in topology.port.items()
        },
    )
