"""Network health and fault tolerance, computed from the hosts' reports. No I/O."""

import itertools
from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.records import DATABASES, TUNNELS, VOTERS
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import LoadBalancer
from plasmacloud.common.network_model.validation import hosts_below_mtu, out_of_reach
from plasmacloud.identity.projects import project_of

PROCESSES: Final = ("nb", "sb", "northd", "conf", "vswitchd", "controller")
HOST_COLUMNS: Final = ("host", *PROCESSES, "lag", "uplinks")


class NetworkHealth(msgspec.Struct, frozen=True):
    """The health of the networks.

    ``serving``: changes take effect. ``safe``: the networks survive the loss of any one host. ``problems`` lists the
    most severe first. ``remarks`` lists what else needs attention, including all mistakes in a project's resources.
    ``lacks_ovn``: the only problem is that OVN networks exist and no host has ever run OVN. Any project can cause that
    and no machine's loss makes it worse, so it must not hold up the upgrades and drills that obey the cluster's status.
    """

    serving: bool
    safe: bool
    sentence: str
    problems: list[str] = []
    remarks: list[str] = []
    lacks_ovn: bool = False

    @property
    def knows_members(self) -> bool:
        """Whether `balancer_health` can be computed, and does not rest on outdated reports."""
        return self.serving or self.lacks_ovn


class MemberHealth(StrEnum):
    """The state of a load balancer's member."""

    HEALTHY = "healthy"
    FAILING = "failing"  # its health check, so it gets no new connections
    STOPPED = "stopped"
    ABSENT = "absent"  # It does not exist, or is not behind the load balancer's router.
    UNKNOWN = "unknown"  # Its host, which runs the check, or the southbound leader is not reporting.

    @property
    def may_serve(self) -> bool:
        return self in (MemberHealth.HEALTHY, MemberHealth.UNKNOWN)


def judge_networks(state: NetworkState) -> NetworkHealth:
    """Assess the networks. OVN is not checked if no host has ever run it and no network needs it."""
    try:
        lacks_ovn = not state.hosts and any(it.backend == "ovn" for it in state.topology.network.values())
        stuck = [*_stuck(state)] if state.hosts or lacks_ovn else []
        problems = [*stuck, *_of_hosts(state), *_of_uplinks(state)] if state.hosts else stuck
        remarks = [*_remarks_on_hosts(state), *remarks_on_resources(state)]
    except NetworkError as error:
        return NetworkHealth(False, False, f"Networks: {error}", [str(error)])
    sentence = problems[0] if problems else "any one host may die" if state.hosts else "no host runs OVN"
    return NetworkHealth(not stuck, not problems, f"Networks: {sentence}", problems, remarks, lacks_ovn)


def votes(state: NetworkState, database: str) -> tuple[str, int]:
    """Return the leader of an OVN database and the number of its working servers."""
    pieces = {name: it.pieces[database] for name, it in state.statuses.items() if database in it.pieces}
    leader = next((name for name, piece in pieces.items() if piece.state == "leader"), "")
    return leader, sum(piece.works for piece in pieces.values())


def gateways(state: NetworkState) -> dict[str, str]:
    """Return the active gateway host of each router."""
    leader = votes(state, "sb")[0]
    return state.statuses[leader].gateways if leader else {}


def member_health(state: NetworkState, balancer: LoadBalancer) -> dict[str, MemberHealth]:
    """Return the state of each member of a load balancer. ``state`` is that of its project."""
    leader, reached = votes(state, "sb")[0], state.behind(balancer.address, balancer.members)[1]
    failed = state.statuses[leader].failed_checks if leader else None

    def judge(name: str) -> MemberHealth:
        if name not in reached or not reached[name].hosts:
            return MemberHealth.STOPPED if name in reached else MemberHealth.ABSENT
        if failed is None or state.statuses.keys().isdisjoint(reached[name].hosts):
            return MemberHealth.UNKNOWN
        return MemberHealth.FAILING if balancer.service in failed.get(name, ()) else MemberHealth.HEALTHY

    return {name: judge(name) for name in balancer.members}


def balancer_health(state: NetworkState) -> dict[str, dict[str, MemberHealth]]:
    """Return the state of each member, by load balancer. Raises `NetworkError`."""
    spaces = (state.of_project(project) for project in sorted({*map(project_of, state.topology.balancer)}))
    return {name: member_health(space, it) for space in spaces for name, it in space.topology.balancer.items()}


def host_rows(state: NetworkState) -> list[list[str]]:
    """Return one table row per host, matching `HOST_COLUMNS`."""
    rows = []
    for name, host in sorted(state.hosts.items()):
        status, cells = state.statuses.get(name), ["?"] * len(PROCESSES) + ["silent"]
        if status is not None:
            said = {key: it.state + f" (↻{it.restarts})" * bool(it.restarts) for key, it in status.pieces.items()}
            lag = state.revision - status.revision
            cells = [*(said.get(piece, "-") for piece in PROCESSES), f"{lag} revisions" if lag > 0 else "none"]
        uplinks = (*host.uplinks, *(f"{each} (failed)" for each in host.failed_uplinks))
        rows.append([name, *cells, ", ".join(uplinks) or "-"])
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
        if name in state.paths and state.paths[name].isolated:
            yield f"{name} reaches no other host on the {TUNNELS}"
        elif cut := [
            each
            for each, it in state.hosts.items()
            if it.tunnel_address in status.unreachable and each in state.statuses
        ]:
            yield f"the tunnels from {name} to {', '.join(cut)} are down"


def _of_hosts(state: NetworkState) -> Iterator[str]:
    vms = (it for name, it in state.members.items() if name not in state.topology.port)
    needed = {host for it in vms if state.topology.network[it.network].backend == "ovn" for host in it.hosts}
    for name in sorted({*state.hosts, *needed}, key=lambda name: (name in state.statuses, name)):
        yield from problems_of_host(state, name)
    if (count := min(votes(state, database)[1] for database in DATABASES)) < VOTERS:
        yield f"OVN's databases run on {count} of the {VOTERS} hosts needed to survive a host failure"


def needed_uplinks(state: NetworkState) -> dict[str, str]:
    """Return the uplinks that routers use and that any host is configured for, each with one of its routers."""
    configured = {uplink for host in state.hosts.values() for uplink in (*host.uplinks, *host.failed_uplinks)}
    return {it.uplink: name for name, it in state.topology.router.items() if it.address and it.uplink in configured}


def _of_uplinks(state: NetworkState) -> Iterator[str]:
    for uplink, router in needed_uplinks(state).items():
        hosts = [name for name, host in state.hosts.items() if uplink in host.uplinks and name in state.statuses]
        if len(hosts) < 2:
            failed = ", ".join(name for name, host in state.hosts.items() if uplink in host.failed_uplinks)
            who = f"only {hosts[0]}" if hosts else "no host"
            yield f"{who} has the uplink {uplink} of the router {router}" + f": it has failed on {failed}" * bool(
                failed
            )


def _remarks_on_hosts(state: NetworkState) -> Iterator[str]:
    """Yield the defects of hosts that do not keep the networks from surviving the loss of one."""
    for uplink in needed_uplinks(state):
        for name in (name for name, host in state.hosts.items() if uplink in host.failed_uplinks):
            yield f"the uplink {uplink} of {name} carries no packets: check its cable, switch port and VLAN"
    working = {path for report in state.paths.values() for path in report.responders}
    for path in sorted({path for report in state.paths.values() for path in report.silent} - working):
        if path != TUNNELS:
            yield f"no next hop on the uplink {path} answers any host, so the outside may be unreachable"
        elif len(state.statuses) > 1:
            yield f"no host answers pings on the {TUNNELS}, so VMs may be unable to reach other hosts"
    for name, report in sorted(state.paths.items()):
        if TUNNELS in working and TUNNELS in report.silent and not report.isolated:
            yield f"{name} gets no answers to its pings on the {TUNNELS}: check its link and the firewalls"
    for name, status in sorted(state.statuses.items()):
        if status.guard_problem and state.topology.subnets6:
            yield f"{name} cannot filter forged IPv6 router advertisements: {status.guard_problem}"
        if status.filter_problem:
            yield f"{name} cannot restrict its tunnel port to the hosts with nftables: {status.filter_problem}"


def remarks_on_resources(state: NetworkState) -> Iterator[str]:
    """Yield a message for each resource that does not work as its project has declared it. Raises `NetworkError`."""
    topology, uplinks = state.topology, needed_uplinks(state)
    for name, members in balancer_health(state).items():
        if members and not any(each.may_serve for each in members.values()):
            yield f"balancer {name} has no healthy member"
    for name, network in topology.network.items():
        if network.backend == "ovn" and not state.hosts:
            yield f"network {name} is inactive until a host runs `plasma network serve`"
        elif small := hosts_below_mtu(state, network):
            yield f"network {name} loses large packets: its MTU is too high for the tunnel link of {', '.join(small)}"
    for name, router in topology.router.items():
        if router.address and router.uplink not in uplinks:
            yield f"no host has the uplink {router.uplink} of the router {name}"
    for name, port in topology.port.items():
        if port.host and port.host not in state.hosts:
            yield f"port {name}: host {port.host} does not run `plasma network serve`"
    for space, kind in itertools.product(state.address_spaces(), ("group", "floating", "balancer", "port")):
        for name, described in space.topology.of(kind).items():
            if missed := out_of_reach(space, described):
                yield f"{kind} {name} has no effect on {', '.join(missed)}: not on a network that it serves"
