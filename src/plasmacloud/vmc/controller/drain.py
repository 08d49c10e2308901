"""Plan where a host's VMs go when it is drained or lost, using the same placement as a failover.

A drained host's VMs leave by live migration if possible, a few at once. A move starts only when another host has
capacity for the VM, and that capacity stays reserved until the VM runs there. A VM that fits nowhere else therefore
keeps running where it is. A shutdown may take hours, so live migrations continue meanwhile, but drains never shut down
two guests at once, and a guest that does not shut down stays. `host_stops` uses the same plan for a stopping host.
"""

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.vmc.controller.capacity import cleared_hosts, demands, host_capacities, reasons_to_leave
from plasmacloud.vmc.controller.migration import (
    MIGRATIONS_PER_HOST,
    MigrationSlots,
    can_migrate,
    guest_incompatibility,
    was_booted,
)
from plasmacloud.vmc.controller.placement import Choice, Demand, place
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause, restarts_in_place
from plasmacloud.vmc.model.records import MAX_PRIORITY, Phase, RunState
from plasmacloud.vmc.model.shutdowns import NOT_SHUT_DOWN
from plasmacloud.vmc.model.site_roles import NOT_CLEARED

_NAMED_HOSTS: Final = 5
_STARTING: Final = (Phase.FENCING, Phase.STARTING)


def plan_failover(inventory: Inventory, host: str) -> Mapping[str, Choice]:
    """Return where each VM of a host would go without that host, by VM name and in placement order."""
    return plan_joint_failover(inventory, [host])


def plan_joint_failover(inventory: Inventory, hosts: Collection[str]) -> Mapping[str, Choice]:
    """Like `plan_failover`, for several hosts that are lost together."""
    return _place_elsewhere(inventory, hosts, stuck={})


def departures(inventory: Inventory, host: str) -> Mapping[str, Choice]:
    """Like `plan_failover`, but for a drain: live migration is preferred, and a VM that cannot shut down stays."""
    blocked = [vm.name for vm in inventory.vms.values() if vm.run_state is RunState.BLOCKED]
    stuck = dict.fromkeys(blocked, "its disk is unreachable, so the guest cannot shut down")
    if host in inventory.hosts and inventory.hosts[host].agent_is_silent:
        stuck = dict.fromkeys(inventory.vms, f"the agent of {host} does not respond")
    return _place_elsewhere(inventory, [host], stuck, prefer_live=True)


def planned_restarts(inventory: Inventory, choices: Mapping[str, Choice]) -> list[str]:
    """Return the VMs among `departures` that cannot be live-migrated to their target."""
    allowed = {name: to.host for name, to in choices.items() if not _requires_live_migration(inventory.vms[name])}
    return [name for name, host in allowed.items() if host and not can_migrate(inventory.vms[name], inventory, host)]


def next_departures(inventory: Inventory, settled: Collection[str]) -> tuple[list[Choice], Choice | None]:
    """Choose the next live migrations off a drained host, and the next VM to restart, among the idle ``settled``.

    The migrations are those of one host, so that the plan of the next host accounts for them.
    """
    hosts = {name: it.lease for name, it in inventory.hosts.items() if it.drain and it.lease and not it.stopping}
    if not hosts:
        return [], None
    slots, restart = MigrationSlots(inventory), None
    may_restart = not any(_is_restarting_elsewhere(vm) for vm in inventory.vms.values())
    for host, lease in hosts.items():
        if slots.sending[host] >= MIGRATIONS_PER_HOST:
            continue
        live = []
        for name, choice in departures(inventory, host).items():
            vm = inventory.vms[name]
            if not (choice.host and name in settled and _runs(vm, lease.incarnation)):
                continue
            if can_migrate(vm, inventory, choice.host):
                live += [choice] if slots.take(host, choice.host) else []
            elif may_restart:
                restart = restart or choice
        if live:
            return live, restart
    return [], restart


def stranded(inventory: Inventory) -> list[Demand]:
    """Return the demands of the VMs that finished drains have left behind, for the hosts that they can migrate to.

    These VMs are running, so they rank below all that are not.
    """
    left: dict[str, str] = {}
    for host in inventory.hosts.values():
        if host.drain and host.lease and not (host.stopping or host.agent_is_silent):
            choices = departures(inventory, host.name)
            left |= {} if any(each.host for each in choices.values()) else dict.fromkeys(choices, "")
    wishes = (_prefer_live(each, inventory) for each in demands(inventory, left)) if left else ()
    hosts = frozenset(inventory.hosts)
    return [
        msgspec.structs.replace(it, priority=it.priority - 3 * MAX_PRIORITY, among=hosts - it.needs_restart_on)
        for it in wishes
    ]


def _is_restarting_elsewhere(vm: Vm) -> bool:
    if vm.owner is None or not is_moving(vm) or restarts_in_place(vm.spec, vm.owner):
        return False
    if vm.has_missed_shutdown:
        return False
    return vm.owner.phase is Phase.STOPPING or was_booted(vm.owner)


def lapse_s() -> float:
    """Return how long a drain waits for a lease, before it restarts a guest that could otherwise have migrated."""
    return failure_timeout_s(10.0)


def is_unsettled(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a VM's plan may be due to a lapsed lease: its guest is stalled, or its pool or a host is away."""
    if vm.spec is None or vm.owner is None:
        return False
    hosts = (host for host in inventory.hosts.values() if host.name == vm.owner.host or not host.closed)
    return (
        vm.spec.pool not in inventory.pools
        or (vm.owner.phase is Phase.RUNNING and not vm.matches_spec)
        or any(host.agent_is_silent or not (host.ready or host.confirmed_dead) for host in hosts)
    )


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a drain. ``staying`` (cannot move) and ``down`` (left, but not running) map VMs to reasons."""

    leaving: tuple[str, ...]
    staying: dict[str, str]
    down: dict[str, str]
    moved: dict[str, str]  # the new host of each VM
    restarted: tuple[str, ...] = ()  # the moved VMs whose guests have booted again
    powered_off: tuple[str, ...] = ()  # those of them whose guests did not shut down
    unsettled: bool = False  # whether a VM that stays or is down `is_unsettled`


class DrainWait:
    """Tells an observer of a drain when its result is final."""

    def __init__(self) -> None:
        self._unsettled_since_s: float | None = None

    def is_over(self, so_far: Progress, now_s: float) -> bool:
        """Return whether no more VMs will move. Ask about once a second, even if nothing has changed."""
        if so_far.leaving or not so_far.unsettled:
            self._unsettled_since_s = None
            return not so_far.leaving
        if self._unsettled_since_s is None:
            self._unsettled_since_s = now_s
        return now_s >= self._unsettled_since_s + 2 * lapse_s()


def progress(inventory: Inventory, host: str, began_with: Collection[str]) -> Progress:
    """Return the progress of a drain, for the host's current VMs and those in ``began_with``."""
    stuck = {name: choice.why for name, choice in departures(inventory, host).items() if not choice.host}
    leaving, staying, down, moved = [], {}, {}, {}
    for vm in inventory.vms.values():
        owner = vm.owner
        if owner is None or (owner.host != host and vm.name not in began_with):
            continue
        is_evacuated = owner.phase in _STARTING and owner.cause == Cause.HOST_UNHEALTHY.value
        if owner.host == host and vm.has_missed_shutdown and not (vm.spec and vm.spec.running):
            staying[vm.name] = NOT_SHUT_DOWN
        elif is_moving(vm) or is_evacuated or (owner.host == host and vm.name not in stuck):
            leaving.append(vm.name)
        elif owner.host == host:
            staying[vm.name] = stuck[vm.name]
        elif owner.phase in (Phase.WAITING, Phase.FAILED):
            down[vm.name] = owner.reason
        elif owner.host:
            moved[vm.name] = owner.host
    restarted = tuple(name for name in moved if (owner := inventory.vms[name].owner) and was_booted(owner))
    powered_off = tuple(name for name in restarted if (owner := inventory.vms[name].owner) and owner.after_power_cut)
    return Progress(
        leaving=tuple(leaving),
        staying=staying,
        down=down,
        moved=moved,
        restarted=restarted,
        powered_off=powered_off,
        unsettled=any(is_unsettled(inventory.vms[name], inventory) for name in (*staying, *down)),
    )


def should_run_on(vm: Vm, host: str) -> bool:
    """Return whether a VM is assigned or moving to ``host``, and is meant to keep running."""
    spec, owner = vm.spec, vm.owner
    if owner is None or (owner.next_host or owner.host) != host:
        return False
    return bool(vm.illegible) or (spec is not None and spec.uuid == owner.uuid and spec.running and not spec.deleted)


def _place_elsewhere(
    inventory: Inventory, hosts: Collection[str], stuck: Mapping[str, str], *, prefer_live: bool = False
) -> Mapping[str, Choice]:
    """Place the VMs of these hosts on the others. ``stuck`` maps the VMs that cannot leave to the reason."""
    there = [vm for host in sorted(hosts) for vm in inventory.vms_by_host.get(host, ()) if should_run_on(vm, host)]
    # A drain cancels incoming migrations, so those guests keep their capacity on their sources.
    sources = {vm.name: vm.owner.host for vm in there if prefer_live and vm.owner and vm.owner.phase is Phase.MIGRATING}
    going = {vm.name: "" for vm in there if not vm.illegible and vm.name not in stuck and vm.name not in sources}
    if prefer_live:  # A VM that restarts on any drained host will need capacity elsewhere, and has reserved none.
        going |= {vm.name: "" for vm in inventory.vms.values() if _restarts_on_drained_host(vm, inventory)}
    others = [room for room in host_capacities(inventory, without=going) if room.host not in hosts]
    requested = [_prefer_live(each, inventory) if prefer_live else each for each in demands(inventory, going)]
    allowed = [_on_cleared_hosts(each, inventory, migrates=prefer_live) for each in requested]
    choices = dict(place(allowed, others)) if others else {}
    choices |= {name: Choice(vm=name, host=host, why="it is still running there") for name, host in sources.items()}
    for demand, restricted in zip(requested, allowed, strict=True) if others else ():
        if demand != restricted and not choices[demand.vm].host and place([demand], others)[demand.vm].host:
            choices[demand.vm] = Choice(vm=demand.vm, why=NOT_CLEARED)
    for vm in there:
        if vm.name not in choices:
            why = stuck.get(vm.name) or _why_not_placed(vm, inventory)
            choices[vm.name] = Choice(vm=vm.name, why=why)
        elif prefer_live and not choices[vm.name].host and _requires_live_migration(vm):
            choices[vm.name] = Choice(vm=vm.name, why=_why_not_live(vm, inventory, [room.host for room in others]))
    names = {vm.name for vm in there}
    return {name: choice for name, choice in choices.items() if name in names}


def _on_cleared_hosts(demand: Demand, inventory: Inventory, *, migrates: bool) -> Demand:
    """Exclude the hosts on which a start would wait for a second site. A live migration is no start."""
    if (cleared := cleared_hosts(inventory, demand.vm)) is None or demand.among is not None:
        return demand
    if cleared == (live := {name for name, host in inventory.hosts.items() if host.lease}):
        return demand
    return msgspec.structs.replace(demand, among=cleared | (live - demand.needs_restart_on) if migrates else cleared)


def _prefer_live(demand: Demand, inventory: Inventory) -> Demand:
    """Make a demand prefer the hosts that the VM can migrate to, and among them those where it has not failed."""
    vm = inventory.vms[demand.vm]
    assert vm.owner is not None
    incompatible = frozenset(host for host in inventory.hosts if not can_migrate(vm, inventory, host))
    if restarts_in_place(vm.spec, vm.owner):  # It cannot stay, so it chooses first.
        demand = msgspec.structs.replace(demand, priority=MAX_PRIORITY + 1)
    elif _requires_live_migration(vm) and vm.owner.phase is Phase.RUNNING:
        demand = msgspec.structs.replace(demand, among=frozenset(inventory.hosts) - incompatible)
    optional = vm.owner.phase is Phase.RUNNING and not reasons_to_leave(vm, inventory)
    return msgspec.structs.replace(
        demand, optional=optional, needs_restart_on=incompatible, failed_on=vm.owner.drain_targets
    )


def _requires_live_migration(vm: Vm) -> bool:
    return bool(vm.spec and vm.spec.require_live_migration) or bool(vm.owner and vm.owner.outlasted_drain)


def _why_not_live(vm: Vm, inventory: Inventory, targets: Collection[str]) -> str:
    """Explain why a VM that must not be restarted has no target."""
    assert vm.owner is not None
    if vm.owner.outlasted_drain:
        return f"it cannot migrate, and did not shut down in time; see `plasma vm stop --force {vm.name}`"
    reasons = []
    for target in targets:
        reason = guest_incompatibility(vm, inventory.hosts[vm.owner.host], inventory.hosts[target])
        if target in vm.owner.drain_targets:
            reason = "was tried without success"
        reasons.append(f"{target} {reason or 'cannot take it now'}")
    last_failure = [f"last failure: {vm.owner.stayed}"] if vm.owner.drain_attempts and vm.owner.stayed else []
    return f"it requires live migration, but {'; '.join(reasons[:_NAMED_HOSTS] + last_failure)}"


def _why_not_placed(vm: Vm, inventory: Inventory) -> str:
    if vm.illegible or vm.spec is None:
        return f"these records cannot be read: {', '.join(vm.illegible)}"
    return "no other host is alive" if vm.spec.pool in inventory.pools else f"the pool {vm.spec.pool!r} is offline"


def _runs(vm: Vm, incarnation: str) -> bool:
    """Return whether a VM is running normally in this incarnation of its host."""
    assert vm.owner is not None
    return vm.owner.phase is Phase.RUNNING and vm.owner.incarnation == incarnation and vm.matches_spec


def _restarts_on_drained_host(vm: Vm, inventory: Inventory) -> bool:
    host = inventory.hosts.get(vm.owner.host) if vm.owner is not None and restarts_in_place(vm.spec, vm.owner) else None
    return host is not None and host.closed and not vm.illegible and should_run_on(vm, host.name)


def is_moving(vm: Vm) -> bool:
    """Return whether a VM is in the middle of a planned move and not yet running on its new host."""
    owner = vm.owner
    if owner is None:
        return False
    moved = (Cause.HOST_DRAINED.value, Cause.HOST_RETURNED.value, Cause.REPAIRED.value, Cause.MIGRATED.value)
    return bool(owner.next_host) or (owner.phase in _STARTING and owner.cause in moved)
