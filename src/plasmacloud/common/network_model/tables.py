"""The topology as tables, for the CLI and the console."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from plasmacloud.common.network_model.health import balancer_health, gateways
from plasmacloud.common.network_model.state import NetworkState


class Table(NamedTuple):
    """A titled table whose first column is a resource name."""

    title: str
    columns: list[str]
    rows: list[list[str]]


def topology_tables(state: NetworkState) -> dict[str, Table]:
    """Return one table per kind of resource. Raises `NetworkError` if the topology cannot be decoded."""
    topology, active, checked = state.topology, gateways(state), balancer_health(state)
    used = Counter(member.network for member in state.members.values())

    def named(members: Iterable[str]) -> str:
        return ", ".join(name if name in state.members else f"{name} (absent)" for name in members)

    def table(title: str, columns: str, rows: Iterable[list[str]]) -> Table:
        return Table(title, columns.split(), sorted([cell or "-" for cell in row] for row in rows))

    networks = (
        [
            name,
            _both(it.subnet, it.subnet6),
            it.backend,
            f"{used[name]} of {it.addresses.num_addresses - 4}",
            topology.router_of(name),
        ]
        for name, it in topology.network.items()
    )
    implicit = ([name, "", "implicit", str(len(vms)), ""] for name, vms in state.implicit_networks.items())
    routers = (
        [
            name,
            ", ".join(it.networks),
            it.address and f"{_both(it.address, it.address6)} on {it.uplink}",
            _both(it.via, it.via6),
            active.get(name, ""),
        ]
        for name, it in topology.router.items()
    )
    groups = (
        [name, named(it.members), ", ".join(it.allow), ", ".join(it.allow_out)] for name, it in topology.group.items()
    )
    floating = ([name, it.address, named([it.to])] for name, it in topology.floating.items())
    balancers = (
        [
            name,
            it.address,
            f"{it.protocol}/{it.port} to {it.member_port or it.port}",
            ", ".join(f"{member} ({health})" for member, health in checked[name].items()),
        ]
        for name, it in topology.balancer.items()
    )
    ports = (
        [
            name,
            it.network,
            _both(it.address, state.members[name].address6),
            state.members[name].mac,
            it.host or f"shared by {named(it.members) or 'no member'}",
            state.members[name].interface,
        ]
        for name, it in topology.port.items()
    )
    return {
        "network": table("Networks", "network subnet backend members router", (*networks, *implicit)),
        "router": table("Routers", "router networks outside via gateway", routers),
        "group": table("Security groups", "group members in out", groups),
        "floating": table("Floating addresses", "floating address to", floating),
        "balancer": table("Load balancers", "balancer address port members", balancers),
        "port": table("Ports", "port network address MAC host interface", ports),
    }


def _both(ipv4: str, ipv6: str) -> str:
    return ", ".join(filter(None, (ipv4, ipv6)))
