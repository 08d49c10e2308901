"""Move VMs off hosts that are alive but unhealthy. No I/O.

A VM moves only to a host that is better for it, so a condition that all hosts share moves nothing. Live migration
comes first, and is retried for as long as the condition lasts. Under `Effect.EVACUATE`, a guest that is stalled or
unmanaged is restarted. That does not rely on the unhealthy host: as in a failover, the next generation fences the disk.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.vmc.controller.capacity import demand_of_running, demands, host_capacities, reasons_to_leave
from plasmacloud.vmc.controller.migration import (
    MigrationSlots,
    guest_incompatibility,
    reaches_disk,
    transfer,
    was_booted,
)
from plasmacloud.vmc.controller.next_step import Change, NeedHost, Rules
from plasmacloud.vmc.controller.observed_times import Budget, FirstSeen, Moment, ObservedDurations
from plasmacloud.vmc.controller.ownership import OwnerEditor
from plasmacloud.vmc.controller.placement import Choice, HostCapacity, place
from plasmacloud.vmc.controller.replica_gate import hosts_with_disk
from plasmacloud.vmc.controller.start_gate import StartGate
from plasmacloud.vmc.model.failover_settings import FailoverSettings
from plasmacloud.vmc.model.host_health import AGENT, affecting
from plasmacloud.vmc.model.inventory import Host, Inventory, Vm
from plasmacloud.vmc.model.lifecycle import Cause, Event
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.transactions import Edit

_MIGRATION_BEGINS_WITHIN_S: Final = 10.0
_LONGEST_RETRY_S: Final = 300.0
_TICK_S: Final = 1.0
_IDLE_TICK_S: Final = 5.0


class Evacuations:
    """Decides the next step of all evacuations. Call `observe` first in every round of the controller."""

    def __init__(self, rules: Rules, starts: StartGate) -> None:
        self._rules = rules
        self._starts = starts
        self._durations: ObservedDurations[tuple[str, str, str, int]] = ObservedDurations(2 * _TICK_S)
        self._episodes: FirstSeen[tuple[str, str, str, int]] = FirstSeen()
        self._budget: Budget[tuple[str, str, str]] = Budget(2 * _TICK_S)
        self._ages_s: dict[tuple[str, str, str], float] = {}
        self._resumes: ObservedDurations[str] = ObservedDurations(2 * _TICK_S)
        self._resuming_s: dict[str, float] = {}
        self._restart_delay_s = 0

    def observe(self, inventory: Inventory, now: Moment, *, settings: FailoverSettings, paused: bool) -> list[float]:
        """Measure how long each condition has lasted, and return the delays after which to look again.

        An interruption as long as the cluster's lease silences an agent, but moves nothing. No guest is restarted for a
        condition that is younger than the restart delay. The episodes of a condition that comes and goes add up, except
        for a silent agent: its guests may be well, and between the episodes it reports those that are not.
        """
        self._restart_delay_s = settings.restart_delay_s
        present = [
            (name, each.kind, each.subject, host.history.interruptions if host.history else 0)
            for name, host in inventory.hosts.items()
            for each in host.conditions
            if each.effect.includes(Effect.MIGRATE)
        ]
        ages = self._durations.look(() if paused else present, now.s)
        episodes = {key[:3]: since.s for key, since in self._episodes.look(ages, now).items()}
        spent_s = self._budget.look(episodes, now.s, max(self._rules.restart_after_s, self._restart_delay_s))
        self._ages_s = {
            key[:3]: age_s + (-settings.lease_s if key[1] == AGENT else spent_s[key[:3]]) for key, age_s in ages.items()
        }
        resuming = [name for name, vm in inventory.vms.items() if vm.is_resuming] if present else []
        self._resuming_s = self._resumes.look(resuming, now.s)
        ages_s = (*self._ages_s.values(), *self._resuming_s.values())
        counting = any(age_s < max(self._rules.unmanaged_s, self._restart_delay_s) for age_s in ages_s)
        return [_TICK_S if counting else _IDLE_TICK_S] if present else []

    def next_edit(
        self, inventory: Inventory, settled: Mapping[str, float], editor: OwnerEditor, now: Moment
    ) -> Edit | None:
        """Return one step, so that the next accounts for it. ``settled`` has each idle VM's time in its phase."""
        leaving = list(self._leaving(inventory, settled)) if self._ages_s else []
        if not leaving:
            return None
        capacities = host_capacities(inventory)
        slots = MigrationSlots(inventory)
        for vm, reasons in sorted(leaving, key=lambda each: -each[0].spec.priority if each[0].spec else 0):
            owner = vm.owner
            assert owner is not None
            host, targets = inventory.hosts[owner.host], _better_hosts(vm, inventory, reasons, capacities)
            if owner.phase is Phase.MIGRATING:
                if _is_stuck(vm, reasons, settled[vm.name]):
                    abort = Change(event=Event.STAYED, failures=owner.failures, reason=reasons[0].sentence)
                    return editor.change(vm, abort, since=now, host_lost=False)
                continue
            must_restart = self._must_restart(inventory, vm, reasons)
            if must_restart and (choice := self._restart_target(vm, inventory, targets)):
                need = NeedHost(cause=Cause.HOST_UNHEALTHY, failures=owner.failures)
                return editor.begin(vm, need, _explained(choice, reasons), since=now, host_lost=False)
            if live := _live_target(vm, inventory, targets):
                failures = len(owner.evacuation_targets) if live.host in owner.evacuation_targets else 0
                is_due = settled[vm.name] >= min(failures * self._rules.evacuation_retry_s, _LONGEST_RETRY_S)
                if is_due and slots.take(host.name, live.host):
                    return editor.migrate(vm, _explained(live, reasons), Cause.HOST_UNHEALTHY)
        return None

    def _age_s(self, condition: Condition) -> float:
        return self._ages_s.get((condition.machine, condition.kind, condition.subject), -1.0)

    def _leaving(self, inventory: Inventory, settled: Collection[str]) -> Iterator[tuple[Vm, list[Condition]]]:
        """Yield the VMs that should run and whose hosts have had a condition for long enough."""
        for name in settled:
            vm = inventory.vms[name]
            reasons = [it for it in reasons_to_leave(vm, inventory) if self._age_s(it) >= self._rules.evacuate_after_s]
            spec, owner = vm.spec, vm.owner
            if not reasons or vm.illegible or spec is None or owner is None:
                continue
            if spec.uuid == owner.uuid and spec.running and not spec.deleted:
                yield vm, reasons

    def _must_restart(self, inventory: Inventory, vm: Vm, reasons: list[Condition]) -> bool:
        assert vm.spec is not None
        assert vm.owner is not None
        reasons = [it for it in reasons if it.effect is Effect.EVACUATE and not _is_widespread(it.kind, inventory)]
        if vm.owner.phase in (Phase.FENCING, Phase.STARTING) and was_booted(vm.owner):
            return bool(reasons)  # The guest has not booted yet, so nothing is lost.
        if vm.spec.require_live_migration or vm.spec.paused:
            return False
        reasons = [each for each in reasons if self._age_s(each) >= self._restart_delay_s]
        if any(each.kind == AGENT for each in reasons):
            delay_s = 0.0 if _has_lost_its_disk(inventory.hosts[vm.owner.host], vm) else self._rules.unmanaged_s
            return any(
                self._age_s(each) >= (delay_s if each.kind == AGENT else self._rules.restart_after_s)
                for each in reasons
            )
        if vm.name in self._resuming_s and self._resuming_s[vm.name] < self._rules.restart_after_s:
            return False
        return not vm.matches_spec and any(self._age_s(each) >= self._rules.restart_after_s for each in reasons)

    def _restart_target(self, vm: Vm, inventory: Inventory, targets: list[HostCapacity]) -> Choice | None:
        among = hosts_with_disk(inventory, vm)
        choices = place([replace(demand, among=among) for demand in demands(inventory, {vm.name: ""})], targets)
        choice = choices.get(vm.name)
        if choice is None or not choice.host or self._starts.held_back(inventory, choices):
            return None
        return choice


def _better_hosts(
    vm: Vm, inventory: Inventory, reasons: list[Condition], capacities: Collection[HostCapacity]
) -> list[HostCapacity]:
    """Return the hosts that the VM would not have to leave, and that have no milder form of the same condition."""
    kinds, bridges = {each.kind for each in reasons}, vm.bridges
    return [
        host
        for host in capacities
        if reaches_disk(inventory.hosts[host.host], vm)
        and not any(
            each.effect.includes(Effect.MIGRATE) or each.kind in kinds
            for each in affecting(host.conditions, bridges, Effect.AVOID)
        )
    ]


def _live_target(vm: Vm, inventory: Inventory, targets: list[HostCapacity]) -> Choice | None:
    assert vm.owner is not None
    source = inventory.hosts[vm.owner.host]
    if vm.owner.phase is not Phase.RUNNING or not vm.matches_spec or source.agent_is_silent:
        return None
    compatible = [each for each in targets if not guest_incompatibility(vm, source, inventory.hosts[each.host])]
    demand = replace(demand_of_running(inventory, vm), failed_on=vm.owner.evacuation_targets)
    choice = place([demand], compatible)[vm.name]
    return choice if choice.host else None


def _is_stuck(vm: Vm, reasons: list[Condition], age_s: float) -> bool:
    """Return whether the source of a migration is too unhealthy to carry it out."""
    assert vm.owner is not None
    if any(each.kind == AGENT for each in reasons):
        return True
    state = transfer(vm.owner, vm.arrival, vm.departure)
    target_waits = state.arrival is not None and not (state.departure and state.departure.copied_bytes)
    urgent = any(each.effect is Effect.EVACUATE for each in reasons)
    return urgent and target_waits and age_s >= _MIGRATION_BEGINS_WITHIN_S


def _is_widespread(kind: str, inventory: Inventory) -> bool:
    """Return whether most hosts have this condition. Its cause is then a shared one, which no restart removes."""
    hosts = [host for host in inventory.hosts.values() if host.ready]
    return 2 * sum(any(each.kind == kind for each in host.conditions) for host in hosts) > len(hosts)


def _has_lost_its_disk(host: Host, vm: Vm) -> bool:
    """Return whether a VM's disk has moved since its agent fell silent. Only the agent can reconnect the guest."""
    export = vm.current_export
    if host.history is None or export is None:
        return False
    return host.history.disk_addresses.get(export.uuid, export.address) != export.address


def _explained(choice: Choice, reasons: list[Condition]) -> Choice:
    return replace(choice, why=f"{reasons[0].machine} {reasons[0].summary}; {choice.why}")
