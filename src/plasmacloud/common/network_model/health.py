"""Network health and fault tolerance, computed from the hosts' reports. No I/O."""

import itertools
from collections.abc import Iterator
from typing import Final

import msgspec

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.records import DATABASES, VOTERS
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.validation import out_of_reach

PROCESSES: Final = ("nb", "sb", "northd", "conf", "vswitchd", "controller")
HOST_COLUMNS: Final = ("host", *PROCESSES, "lag", "uplinks")


class NetworkHealth(msgspec.Struct, frozen=True):
    """The health of the networks.

    ``serving``: changes take effect. ``safe``: the networks survive the loss of any one host. ``problems`` lists the
    most severe first.
    """

    serving: bool
    safe: bool
    sentence: str
    problems: list[str] = []


def judge_networks(state: NetworkState) -> NetworkHealth:
    """Assess the networks. OVN is not checked if nothing uses it."""
    try:
        used = bool(state.hosts) or any(each.backend == "ovn" for each in state.topology.network.values())
        stuck = [*_stuck(state)] if used else []
        problems = [*stuck, *(_of_hosts(state) if used else ()), *_of_topology(state)]
    except NetworkError as error:
        stuck = problems = [str(error)]
    if problems:
        return NetworkHealth(not stuck, False, f"Networks: {problems[0]}", problems)
    return NetworkHealth(True, True, "Networks: any one host may die" if used else "Networks: no host runs OVN")


def votes(state: NetworkState, database: str) -> tuple[str, int]:
    """Return the leader of an OVN database and the number of its working servers."""
    pieces = {name: it.pieces[database] for name, it in state.statuses.items() if database in it.pieces}
    leader = next((name for name, piece in pieces.items() if piece.state == "leader"), "")
    return leader, sum(piece.works for piece in pieces.values())


def gateways(state: NetworkState) -> dict[str, str]:
    """Return the active gateway host of each router."""
    leader = votes(state, "sb")[0]
    return state.statuses[leader].gateways if leader else {}


def host_rows(state: NetworkState) -> list[list[str]]:
    """Return one table row per host, matching `HOST_COLUMNS`."""
    rows = []
    for name, host in sorted(state.hosts.items()):
        status, cells = state.statuses.get(name), ["?"] * len(PROCESSES) + ["silent"]
        if status is not None:
            said = {key: it.state + f" (↻{it.restarts})" * bool(it.restarts) for key, it in status.pieces.items()}
            lag = state.revision - status.revision
            cells = [*(said.get(piece, "-") for piece in PROCESSES), f"{lag} revisions" if lag > 0 else "none"]
        rows.append([name, *cells, ", ".join(host.uplinks) or "-"])
    return rows


def _stuck(state: NetworkState) -> Iterator[str]:
    if not state.statuses:
        yield "no host runs `plasma network serve`, so network changes are not applied"
        return
    for database, title in DATABASES.items():
        if not votes(state, database)[0]:
            yield f"{title} has no leader; if most of its replicas are lost, run `plasma network rebuild`"


def problems_of_host(state: NetworkState, name: str) -> Iterator[str]:
    """Yield a message for each OVN problem on a host."""
    if name not in state.hosts:
        yield f"host {name} does not run `plasma network serve`"
    elif (status := state.statuses.get(name)) is None:
        yield f"{name} is not reporting; if it is permanently gone, run `plasma network remove-host {name}`"
    else:
        yield from (f"{key} on {name}: {piece.state}" for key, piece in status.pieces.items() if not piece.works)
        if cut := [
            each
            for each, it in state.hosts.items()
            if it.tunnel_address in status.unreachable and each in state.statuses
        ]:
            yield f"the tunnels from {name} to {', '.join(cut)} are down"


def _of_hosts(state: NetworkState) -> Iterator[str]:
    on_ovn = [it for it in state.members.values() if state.topology.network[it.network].backend == "ovn"]
    needed = {*state.hosts, *(host for member in on_ovn for host in member.hosts)}
    for name in sorted(needed, key=lambda name: (name in state.statuses, name)):
        yield from problems_of_host(state, name)
    for name, status in sorted(state.statuses.items()):
        if status.guard_problem and state.topology.subnets6:
            yield f"{name} cannot filter forged IPv6 router advertisements: {status.guard_problem}"
    if (count := min(votes(state, database)[1] for database in DATABASES)) < VOTERS:
        yield f"OVN's databases run on {count} of the {VOTERS} hosts needed to survive a host failure"


def _of_topology(state: NetworkState) -> Iterator[str]:
    for name, router in state.topology.router.items():
        hosts = [each for each, host in state.hosts.items() if router.uplink in host.uplinks and each in state.statuses]
        if router.address and len(hosts) < 2:
            yield f"{f'only {hosts[0]}' if hosts else 'no host'} has the uplink {router.uplink} of the router {name}"
    for space, kind in itertools.product(state.address_spaces(), ("group", "floating", "balancer", "port")):
        for name, described in space.topology.of(kind).items():
            if members := out_of_reach(space, described):
                yield f"{kind} {name} has no effect on {', '.join(members)}: not on a network that it serves"
