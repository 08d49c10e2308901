"""Advice: each current problem as one sentence, with a command that fixes or explains it.

A remedy for missing capacity is simulated before it is suggested, on a copy of the inventory and with the placement
that a real failover uses.
"""

import itertools
from collections.abc import Iterator
from shlex import quote
from typing import Final

import msgspec

from plasmacloud.base.units import format_elapsed
from plasmacloud.common.network_model.health import judge_networks
from plasmacloud.control.conditions import Effect
from plasmacloud.control.silence import PAUSED, RESUME_COMMAND
from plasmacloud.flaredb.health import judge_metrics
from plasmacloud.lightningstor.sites.status import summary_in
from plasmacloud.operations.health.conditions import find_conditions
from plasmacloud.operations.health.pool_backends import backend_problems
from plasmacloud.operations.health.sites import SITE
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.space import space_conditions
from plasmacloud.operations.health.verdict import is_down, unsafe_services
from plasmacloud.vmc.controller.capacity import bound_host
from plasmacloud.vmc.controller.repair.planner import Goal, PlannedMove, Scope, after_move, find_move
from plasmacloud.vmc.controller.replica_gate import hosts_with_disk
from plasmacloud.vmc.controller.restart.absences import unexplained_absences
from plasmacloud.vmc.model.incidents import Incident, RecoveryState
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service.machine_loss import Kind, MachineLosses, Risk, join_names
from plasmacloud.vmc.service.protection import once_placed, vms_without_failover
from plasmacloud.vmc.service.space_outlook import has_ample_room, rebuild_outlook
from plasmacloud.vmc.service.vm_state import is_too_large, reason_of, state_of
from plasmacloud.vmc.storage.shared.disks.copy_schedule import repair_time_s

_WORK: Final = 15_000
"""The planner's work limit. It is low because a page waits for the result."""
_SERVICES: Final = {"s3": "LightningStor", "flaredb": "FlareDB", "network": "PrismNet"}
_ADD_MACHINE: Final = "plasma cluster token"
_ALARM_REMEDIES: Final = {
    "NOSPACE": ("free disk space, delete keys, or raise --quota-backend-bytes", "plasmastorefull"),
    "CORRUPT": ("rebuild the corrupt member", "store-member-missing"),
}
ABSENT_MEMBER: Final = "absent-store-member"
_SAID: Final = 5
"""The maximum number of advice items of each kind."""


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """A problem and what to do about it. The sentence is ``subject`` followed by ``says``.

    ``down``: something has already failed, rather than being at risk. ``cures``: the command fixes the problem, rather
    than showing details. ``runbook``: the anchor of the problem's section in docs/protect/monitoring-and-runbooks.md.
    ``optional``: it is only a suggestion, which changes no exit code and sends no notification.
    ``topic``: the `Condition.topic` that it reports, or `ABSENT_MEMBER`, by which a root cause replaces it.
    """

    subject: str
    says: str
    command: str
    down: bool = False
    cures: bool = False
    runbook: str = ""
    optional: bool = False
    topic: str = ""


def advise(snapshot: Snapshot, dangers: list[Risk], incidents: list[Incident]) -> list[Advice]:
    """Return all advice, most urgent first. `causes` puts the faults of machines before it."""
    if not snapshot.has_quorum:  # All other advice would come from outdated records.
        return [*_of_suspension(snapshot), *_of_store(snapshot)]
    hosts = list(_of_hosts(snapshot, incidents))
    return [
        *_to_begin(snapshot.inventory),
        *_of_suspension(snapshot),
        *_of_vms(snapshot),
        *(each for each in hosts if each.down),
        *_of_conditions(snapshot),
        *_of_store(snapshot),
        *_of_room(snapshot.inventory, [danger for danger in dangers if danger.kind is Kind.HOST]),
        *_of_storage(snapshot),
        *_of_space(snapshot),
        *_of_disks(snapshot, [danger for danger in dangers if danger.kind in (Kind.DISKS, Kind.IMAGES)]),
        *_of_services(snapshot),
        *itertools.islice(_of_required_hosts(snapshot.inventory), _SAID),
        *itertools.islice(_of_groups(snapshot.inventory), _SAID),
        *(each for each in hosts if not each.down),
    ]


def _of_suspension(snapshot: Snapshot) -> Iterator[Advice]:
    if snapshot.silent:
        says = f"is silent since its restore: {PAUSED} are paused; resume it unless this is a rehearsal"
        yield Advice(subject="the cluster", says=says, command=RESUME_COMMAND, cures=True, runbook="cluster-silent")
    if snapshot.failover_suspended:
        says = "is suspended: resume it when the maintenance is over"
        yield Advice(
            subject="failover",
            says=says,
            command="plasma cluster failover resume",
            cures=True,
            runbook="failover-suspended",
        )


def _of_conditions(snapshot: Snapshot) -> Iterator[Advice]:
    for condition in find_conditions(snapshot):
        if condition.effect is Effect.NOTE:
            continue
        if condition.kind == SITE:
            subject, says = "the replication", condition.message.removeprefix("the replication ")
            yield Advice(
                subject=subject, says=says, command=condition.command, down=condition.down, runbook="second-site"
            )
            continue
        is_host = condition.machine in snapshot.inventory.hosts
        details = f"plasma host show {quote(condition.machine)}" if is_host else "plasma cluster members"
        yield Advice(
            subject=condition.machine,
            says=condition.message,
            command=condition.command or details,
            down=condition.down,
            runbook="host-condition",
            topic=condition.topic,
        )


def _of_services(snapshot: Snapshot) -> Iterator[Advice]:
    for name, (serving, _) in unsafe_services(snapshot).items():
        says = "cannot survive the loss of a machine" if serving else "is not fully available"
        yield Advice(
            subject=_SERVICES[name],
            says=says,
            command=f"plasma {name} status",
            down=not serving,
            runbook="service-degraded",
        )
    for remark in judge_networks(snapshot.networks).remarks[:1]:
        yield Advice(
            subject=_SERVICES["network"],
            says=f"needs attention: {remark}",
            command="plasma network status",
            runbook="service-degraded",
            optional=True,
        )
    for bucket, problem in list(summary_in(snapshot.objects.view).problems.items())[:_SAID]:
        yield Advice(
            subject=f"the bucket {bucket}",
            says=f"has a replication problem: {problem}",
            command=f"plasma s3 bucket replication {bucket}",
            runbook="service-degraded",
        )
    for problem in judge_metrics(snapshot.metrics).problems[:_SAID]:
        yield Advice(
            subject="FlareDB",
            says=f"reports a problem: {problem}",
            command="plasma flaredb status",
            runbook="service-degraded",
        )


def find_remedy(inventory: Inventory) -> tuple[str, str]:
    """Find one step that restores failover capacity. Return its description and command, or empty strings."""
    for host in inventory.hosts.values():
        if host.drain is not None and host.lease is not None:
            taken_back = {**inventory.hosts, host.name: msgspec.structs.replace(host, drain=None)}
            if not vms_without_failover(msgspec.structs.replace(inventory, hosts=taken_back)):
                return f"undrain {host.name}", f"plasma host undrain {quote(host.name)}"
    move = find_move(once_placed(inventory), Scope(goals=frozenset({Goal.FAILOVER}), work_limit=_WORK))
    if move and move.then:
        return f"make {len(move.then) + 1} live migrations", "plasma host balance"
    return (f"move {move.vm} from {move.source} to {move.target}", _migration(move)) if move else ("", "")


def _migration(move: PlannedMove) -> str:
    return f"plasma vm migrate {move.vm} --to {quote(move.target)}"


def _of_required_hosts(inventory: Inventory) -> Iterator[Advice]:
    for vm in inventory.vms.values():
        spec, owner = vm.spec, vm.owner
        if spec and owner and owner.phase is Phase.RUNNING and not inventory.is_among(owner.host, spec.hosts):
            says = f"runs on {owner.host}, but requires the hosts {','.join(spec.hosts)}: migrate or restart it"
            yield Advice(subject=vm.name, says=says, command=f"plasma vm migrate {vm.name}", runbook="misplaced-vm")


def _of_groups(inventory: Inventory) -> Iterator[Advice]:
    """Yield one move for each group that could be spread further, unless a member is moving or about to return."""
    groups = {name: vm.spec.spread_group for name, vm in inventory.vms.items() if vm.spec and vm.spec.spread}
    owners = {name: owner for name in groups if (owner := inventory.vms[name].owner)}
    in_service = {name for name, host in inventory.hosts.items() if host.ready and not host.closed}
    done = {groups[name] for name, owner in owners.items() if owner.next_host or owner.returns_to in in_service}
    while not done.issuperset(groups.values()):
        excluded = frozenset(name for name, group in groups.items() if group in done)
        move = find_move(inventory, Scope(goals=frozenset({Goal.SPREAD}), excluded=excluded, work_limit=_WORK))
        if move is None:
            return
        says = f"should move to {move.target}: {move.why}"
        yield Advice(subject=move.vm, says=says, command=_migration(move), cures=True, runbook="misplaced-vm")
        done.add(groups[move.vm])
        inventory = after_move(inventory, move)


def _to_begin(inventory: Inventory) -> Iterator[Advice]:
    """Yield the first steps for a new cluster."""
    if not inventory.hosts:
        command = "plasma host run --name h1 --data-dir /var/lib/plasma/host"
        yield Advice(
            subject="hosts",
            says="are missing: run this machine as the first host",
            command=command,
            runbook="empty-cluster",
        )
    elif not inventory.vms:
        yield Advice(
            subject="the cluster",
            says="has no VMs: launch a demo VM",
            command="plasma vm create ticker clock",
            runbook="empty-cluster",
        )


def _of_room(inventory: Inventory, dangers: list[Risk]) -> Iterator[Advice]:
    if not dangers:
        return
    step, command = find_remedy(inventory)
    lost = [host.name for host in inventory.hosts.values() if host.lease is None]
    step = step or (f"bring back {join_names(lost)}, or add a host" if lost else "add a host, or free up capacity")
    losses = MachineLosses(inventory, None, None)
    for danger in dangers[:_SAID]:
        remedy = step
        if all(bound_host(inventory, inventory.vms[vm]) for vm in danger.vms):
            remedy = "keep that data on a pool's disk instead"
        elif not command and losses.missing_features(danger.vms, danger.machine):
            remedy = "install that on the other hosts"
        elif not command and losses.confined(danger.vms, danger.machine):
            remedy = "allow more hosts, or only prefer these"
        says = f"must not die, {danger.why}: {remedy}"
        look = command or f"plasma host what-if {quote(danger.machine)}"
        yield Advice(
            subject=danger.machine, says=says, command=look, cures=bool(command), runbook="no-failover-capacity"
        )


def _of_disks(snapshot: Snapshot, dangers: list[Risk]) -> Iterator[Advice]:
    placement = snapshot.placement
    for danger in dangers[:_SAID]:
        disks = [copies for vm in danger.vms if (copies := placement.copies_of(vm))]
        stuck = next(
            (it for it in disks if not (placement.is_short(it) or it.server not in snapshot.disks.servers)), None
        )
        says, command = f"must not die, {danger.why}", "plasma pool list"
        if disks and not any(map(snapshot.disks.sources, disks)):
            continue  # `_of_storage` reports unavailable disks.
        if stuck is not None and (stuck.diverged or stuck.awaited):
            continue  # It reports these too.
        if stuck is not None and stuck.backend:
            says = f"must not die: no other host can use {stuck.backend} for the pool {stuck.pool}"
        elif danger.kind is Kind.IMAGES:
            says, command = f"{says}: check that another server has space for a copy", "plasma image list"
        elif any(map(snapshot.disks.is_safe, disks)):
            says += ": check the storage servers and the network"
        elif stuck is None:
            reports = filter(None, map(snapshot.disks.describe_resync, disks))
            says += f": {next(reports, 'no resync reports progress yet')}"
            if left_s := repair_time_s(placement, disks):
                says += f"; redundancy should be back in about {format_elapsed(left_s * 10**9, decimals=0)}"
        elif placement.wanted(stuck.vm) == 1:
            says += ": only one replica is configured"
        elif lack := placement.lack_of_room(stuck):
            says += f": {lack}"
        elif any(it.full or it.problem for it in snapshot.disks.active(stuck.pool).values() if it.name != stuck.server):
            says += ": the other servers of the pool are full or failing"
        elif len(servers := snapshot.disks.active(stuck.pool)) > 1 and any(it.drives for it in servers.values()):
            says += ": check that another server has working drives of its classes"
            command = "plasma pool drive list"
        else:
            says += ": add a second server to the pool, on another machine"
            command = f"plasma pool serve --name {stuck.pool} --data-dir /var/lib/plasma/pool"
            if snapshot.machines == 1:
                command = _ADD_MACHINE
        yield Advice(subject=danger.machine, says=says, command=command, runbook="missing-replica")


def _of_storage(snapshot: Snapshot) -> Iterator[Advice]:
    """Yield advice on unavailable disks, full pools and servers, and disks with a replica too few."""
    placement, disks, look = snapshot.placement, snapshot.disks, "plasma pool list"
    for problem in itertools.islice(backend_problems(snapshot), _SAID):
        says = f"{problem.says}: {problem.why}"
        yield Advice(subject=problem.subject, says=says, command=look, down=problem.down, runbook="ceph-problems")
    for vm in snapshot.protections.losses.unavailable[:_SAID]:
        if (copies := placement.copies_of(vm)) and not copies.backend:
            says = f"has no usable disk, {disks.say(copies)}: start a server that has it, with its disk mounted"
            yield Advice(subject=vm, says=says, command=look, down=True, runbook="no-usable-disk")
    for copies in [it for it in disks.copies.values() if it.diverged and not it.awaited][:_SAID]:
        says, command = "has diverged replicas: choose the one to keep", f"plasma vm show {quote(copies.vm)}"
        yield Advice(subject=copies.vm, says=says, command=command, runbook="no-usable-disk")
    for copies, restore in [(it, restore) for it in disks.copies.values() if (restore := disks.restore(it))][:_SAID]:
        says, command = f"is {disks.describe_restore(copies)}", f"plasma vm show {quote(copies.vm)}"
        yield Advice(
            subject=copies.vm, says=says, command=command, runbook="live-restore", optional=not restore.problem
        )
    full = [pool for pool in snapshot.inventory.pools if disks.is_full(pool)]
    for pool in full:
        yield Advice(
            subject=f"the pool {pool}",
            says="is full: free up space, or add a server",
            command=look,
            runbook="plasmapoolfull",
        )
    for name, server in sorted(disks.servers.items()):
        if server.backend:
            continue
        for damage in server.scrub.damage[:_SAID] if server.scrub else ():
            yield Advice(
                subject=name,
                says=f"has found damage that it cannot repair in the {damage.description}: {damage.problem.value}",
                command="plasma pool bad-blocks",
                runbook="damaged-data",
            )
        if not server.problem and server.full and server.pool not in full and not server.file_systems:
            says = "is full and takes no new replicas: free up space, or rebalance the pool"
            yield Advice(
                subject=name,
                says=says,
                command=f"plasma pool rebalance {quote(server.pool)} --dry-run",
                runbook="plasmapoolfull",
            )
    short = [it for it in disks.copies.values() if placement.wanted(it.vm) > 2 and disks.is_safe(it)]
    for copies in list(filter(placement.is_degraded, short))[:_SAID]:
        says = f"has fewer than its {placement.wanted(copies.vm)} replicas; its disk is {disks.say(copies)}"
        yield Advice(subject=copies.vm, says=says, command=look, runbook="missing-replica")


def _of_space(snapshot: Snapshot) -> Iterator[Advice]:
    """Yield advice on drives that are filling up, and on the first machine whose replicas could not be rebuilt."""
    for each in space_conditions(snapshot)[:_SAID]:
        yield Advice(
            subject=each.machine, says=each.message, command=each.command, runbook="plasmapoolfull", topic=each.topic
        )
    placement = snapshot.placement
    for machine in () if has_ample_room(placement) else sorted(set(placement.machines.values())):
        if (rebuild := rebuild_outlook(placement, machine)) and rebuild.without_room:
            says = f"is short of space: without {machine}, {rebuild.sentence}"
            yield Advice(subject="VM storage", says=says, command="plasma host what-if", runbook="plasmapoolfull")
            return


def _of_store(snapshot: Snapshot) -> Iterator[Advice]:
    store = snapshot.store
    if store is None:
        return
    for name in store.silent:
        yield Advice(
            subject=name,
            says="is an unreachable store member: check its power, its network and its store role",
            topic=ABSENT_MEMBER,
            command="plasma chainfire members",
            down=True,
            runbook="store-member-missing",
        )
    for kind, problem in store.alarms.items():
        remedy, runbook = _ALARM_REMEDIES[kind]
        yield Advice(
            subject="the store",
            says=f"{problem}: {remedy}",
            command="plasma chainfire members",
            down=bool(store.obstacle()),
            runbook=runbook,
        )
    for name, peer in store.broken_links:
        yield Advice(
            subject=name,
            says=f"and {peer} are store members that do not reach each other: repair the network between them",
            command="plasma cluster links",
            runbook="store-member-missing",
        )
    if len(store.members) < 3 and not store.alarms:
        says = f"has {len(store.members)} of the 3 members needed to survive the loss of one"
        command = "plasma chainfire member add NAME HOST:2380"
        if snapshot.machines > len(store.members):
            says, command = f"{says}: give another machine the store role", "plasma cluster store add NAME"
        elif snapshot.machines:
            says, command = f"{says}: join another machine", _ADD_MACHINE
        yield Advice(subject="the store", says=says, command=command, runbook="store-member-missing")


def _of_hosts(snapshot: Snapshot, incidents: list[Incident]) -> Iterator[Advice]:
    """Yield advice on lost hosts. Those without VMs appear only as causes."""
    for host in snapshot.inventory.hosts.values():
        if host.lease is not None:
            continue
        incident = next((each for each in incidents if each.host == host.name), None)
        waiting = (
            [each.vm for each in incident.returns if each.way is RecoveryState.WAITS] if incident is not None else []
        )
        if waiting:
            remedies = dict.fromkeys(_remedy_for_waiting(snapshot.inventory, name) for name in waiting)
            says = (
                f"is lost, and {join_names(waiting)} cannot run elsewhere: bring it back, or {' and '.join(remedies)}"
            )
            yield Advice(
                subject=host.name,
                says=says,
                command=f"plasma vm show {waiting[0]}",
                down=True,
                runbook="plasmahostlost",
            )
        elif (delay_s := snapshot.inventory.failover_times.restart_delay_s) and _is_awaited(host.name, snapshot):
            says = (
                f"does not respond, and keeps its VMs until its absences add up to the restart delay of {delay_s} s, "
                "or longer after a shared outage. They then restart elsewhere"
            )
            command = "plasma status --watch"
            yield Advice(subject=host.name, says=says, command=command, down=True, runbook="plasmahostlost")


def _is_awaited(host: str, snapshot: Snapshot) -> bool:
    return not snapshot.failover_suspended and host in unexplained_absences(snapshot.inventory)


def _remedy_for_waiting(inventory: Inventory, name: str) -> str:
    """Return what would let a VM of a lost host start on another one."""
    vm = inventory.vms.get(name)
    if vm is None or vm.spec is None or not any(host.ready for host in inventory.hosts.values()):
        return "start another host"
    if vm.spec.pool not in inventory.pools or hosts_with_disk(inventory, vm) == frozenset():
        return "make a complete disk replica reachable"
    if vm.spec.host_devices:
        return "confirm it dead" if bound_host(inventory, vm) else "free a host device and the capacity beside it"
    return "change the required hosts" if vm.spec.hosts else "free up capacity"


def _of_vms(snapshot: Snapshot) -> Iterator[Advice]:
    """Yield advice on VMs that should be running but are not. `_of_hosts` covers the VMs of lost hosts."""
    inventory = snapshot.inventory
    down = [vm for vm in inventory.vms.values() if is_down(vm, inventory) and not _host_is_lost(vm, inventory)]
    for vm in down[:_SAID]:
        state, reason = state_of(vm, inventory), reason_of(vm, inventory)
        command = f"plasma vm start {vm.name}" if state == "failed" else f"plasma vm show {vm.name}"
        yield Advice(
            subject=vm.name,
            says=f"is {state}" + (f": {reason}" if reason else ""),
            command=command,
            down=not is_too_large(vm, inventory),
            runbook="plasmavmsdown",
        )


def _host_is_lost(vm: Vm, inventory: Inventory) -> bool:
    host = inventory.hosts.get(vm.owner.host) if vm.owner is not None else None
    return host is not None and host.lease is None
