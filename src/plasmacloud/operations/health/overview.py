"""The health overview of one snapshot: the verdict, the hosts with their VMs, advice and incidents."""

from collections import Counter
from collections.abc import Mapping

import msgspec

from plasmacloud.backup.coverage import describe_gaps
from plasmacloud.base.units import counted, format_elapsed
from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.advice import Advice, advise
from plasmacloud.operations.health.causes import RootCause, explain, recorded_faults
from plasmacloud.operations.health.conditions import find_conditions
from plasmacloud.operations.health.incidents import find_incidents
from plasmacloud.operations.health.outages import Outage, find_outages
from plasmacloud.operations.health.risks import find_risks
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.verdict import Verdict, is_down, judge
from plasmacloud.operations.health.zones import ZoneOutlook, judge_zones, zone_advice
from plasmacloud.vmc.model.incidents import Incident, RecoveryState
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.service.host_status import HostStatus, host_statuses
from plasmacloud.vmc.service.machine_loss import Risk
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.restart_outlook import RestartOutlook, restart_outlook
from plasmacloud.vmc.service.store_health import StoreHealth
from plasmacloud.vmc.service.vm_state import state_of


class Block(msgspec.Struct, frozen=True, kw_only=True):
    """A VM on the host map. ``mark`` is runs, starts, back (recovered from a lost host) or left (moved away)."""

    vm: str
    memory_mib: int
    cpus: int
    mark: str
    note: str = ""
    warns: bool = False


class HostLine(msgspec.Struct, frozen=True, kw_only=True):
    """A host on the host map. ``role`` is its role in the store, if any. ``may_die`` is None if it is not alive."""

    status: HostStatus
    role: str
    may_die: bool | None
    says: str
    blocks: tuple[Block, ...]
    restart: RestartOutlook | None = None
    """How soon its VMs would restart. It is None unless the host may die."""
    drain: str = ""
    """The progress and the reason of its drain, with which ``says`` also begins."""


class MachineLine(msgspec.Struct, frozen=True):
    """What a machine says itself while the store has no quorum."""

    name: str
    answers: bool
    says: str


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """The assessment of a snapshot. ``incidents`` is newest first. ``protections`` covers the VMs that should run."""

    verdict: Verdict
    hosts: tuple[HostLine, ...] = ()
    advice: tuple[Advice, ...] = ()
    dangers: tuple[Risk, ...] = ()
    incidents: tuple[Incident, ...] = ()
    store: StoreHealth | None = None
    protections: Mapping[str, Protection] = {}
    now_ns: int
    last_tried: dict[str, str] = {}
    """Descriptions of the last drill and the last verified backup. A key is missing if there has been none."""
    zones: tuple[ZoneOutlook, ...] = ()
    conditions: tuple[Condition, ...] = ()
    causes: tuple[RootCause, ...] = ()
    """The root causes, with which ``advice`` also begins. ``faults`` are the store's candidates for them."""
    faults: tuple[Condition, ...] = ()
    machines: tuple[MachineLine, ...] = ()
    outages: tuple[Outage, ...] = ()


def build_overview(snapshot: Snapshot) -> Overview:
    dangers, incidents, protections = find_risks(snapshot), find_incidents(snapshot), _protections(snapshot)
    zones, faults = judge_zones(snapshot), tuple(recorded_faults(snapshot))
    causes, advice = explain(faults, (*advise(snapshot, dangers, incidents), *zone_advice(zones)))
    return Overview(
        verdict=judge(snapshot, dangers, incidents, protections),
        hosts=_host_lines(snapshot, dangers, incidents),
        advice=advice,
        causes=causes,
        faults=faults,
        zones=zones,
        conditions=tuple(find_conditions(snapshot)),
        dangers=tuple(dangers),
        incidents=tuple(incidents),
        outages=tuple(find_outages(snapshot.interruptions)),
        store=snapshot.store,
        protections=protections,
        now_ns=snapshot.now_ns,
        last_tried=_last_tried(snapshot),
    )


def _last_tried(snapshot: Snapshot) -> dict[str, str]:
    found = {}
    for drill in snapshot.drills[:1]:
        found["drill"] = (
            f"{format_elapsed(snapshot.now_ns - drill.at_ns)} ago, {drill.problem or format_elapsed(drill.took_ns)}"
        )
    if proven_ns := max((report.proven_ns for report in snapshot.backups), default=0):
        found["backup"] = f"{format_elapsed(snapshot.now_ns - proven_ns)} ago, verified by a test restore"
        runs = [report for report in snapshot.backups if report.machine]
        if others := dict(sorted(each for report in runs for each in report.others.items())):
            name, at_ns = min(others.items(), key=lambda each: each[1])
            age = f"{format_elapsed(snapshot.now_ns - at_ns)} ago" if at_ns else "never"
            found["backup"] += f"; the oldest of {len(others)} more is {name}: {age}"
    gaps = describe_gaps(
        snapshot.inventory, snapshot.metrics.tenants, snapshot.backups, snapshot.coverage, snapshot.now_ns
    )
    if snapshot.unconfirmed_keys:
        gaps += "; " * bool(gaps) + f"no confirmed copy of the key of {', '.join(snapshot.unconfirmed_keys)}"
    if gaps and snapshot.backups:
        found["backup"] = f"{found.get('backup', 'never')}; {gaps}"
    return found


def _protections(snapshot: Snapshot) -> dict[str, Protection]:
    found = {vm.name: snapshot.protections.of(vm) for vm in snapshot.inventory.vms.values()}
    return {name: protection for name, protection in found.items() if protection is not None}


def _host_lines(snapshot: Snapshot, dangers: list[Risk], incidents: list[Incident]) -> tuple[HostLine, ...]:
    """Build the row of each host for the host map."""
    endangered = {danger.machine for danger in dangers}
    now = next((incident for incident in incidents if incident.under_way), None)
    lines = []
    for status in host_statuses(snapshot.inventory):
        alive = snapshot.inventory.hosts[status.name].lease is not None
        may_die = status.name not in endangered and snapshot.has_quorum if alive else None
        says = _where_to(snapshot, status) if may_die else _why_not(status, dangers) if alive else "not responding"
        role = _role(snapshot.store, status.name)
        blocks = _blocks(snapshot, status.name, now)
        restart = restart_outlook(snapshot.inventory, status.name) if may_die else None
        drain = _describe_drain(status)
        says = "; ".join(filter(None, (drain, says))) or ("its VMs are moving away" if status.vms else "it has no VMs")
        lines.append(
            HostLine(status=status, role=role, may_die=may_die, says=says, blocks=blocks, restart=restart, drain=drain)
        )
    return tuple(lines)


def _describe_drain(status: HostStatus) -> str:
    if status.state not in ("draining", "drained"):
        return ""
    reason = status.drain.reason if status.drain else "it is stopping"
    left = f", {counted(len(status.vms), 'VM')} left" if status.vms else ""
    return f"{status.state}{left}" + (f" ({reason})" if reason else "")


def _role(store: StoreHealth | None, host: str) -> str:
    if store is None or host not in {member.name for member in store.members}:
        return ""
    return "leader" if host == store.leader else "follower"


def _where_to(snapshot: Snapshot, status: HostStatus) -> str:
    """Describe where the host's VMs would go if it died now, or return "" if none would be placed."""
    targets = Counter(
        choice.host for choice in snapshot.protections.losses.failover(status.name).values() if choice.host
    )
    if not targets:
        return ""
    count = sum(targets.values())
    return f"{counted(count, 'VM')} to {', '.join(sorted(targets))}"


def _why_not(status: HostStatus, dangers: list[Risk]) -> str:
    why = next((danger.why for danger in dangers if danger.machine == status.name), "")
    return why or "no VM can move while the store has no quorum"


def _blocks(snapshot: Snapshot, host: str, now: Incident | None) -> tuple[Block, ...]:
    """Return the host's VMs, largest first, and for a host that was just lost also the VMs that have left it."""
    inventory = snapshot.inventory
    here = [vm for vm in inventory.vms_by_host.get(host, ()) if vm.owner and vm.owner.host == host]
    here.sort(key=lambda vm: (-_memory(vm), vm.name))
    returned = {each.vm: each for each in now.returns} if now is not None else {}
    lost = inventory.hosts[host].lease is None
    found = []
    for vm in here:
        state, came = state_of(vm, inventory), returned.get(vm.name)
        if lost:
            waits = came is not None and came.way is RecoveryState.WAITS
            mark, note = "left", f"waits for {host}" if waits or came is None else "being placed"
        elif came is not None:
            mark, note = ("back", "✓ back") if state == "running" else ("starts", "starting")
        else:
            mark, note = ("starts", state) if state in ("fencing", "starting") else ("runs", _note(state))
        found.append(_block(vm, mark, note, warns=is_down(vm, inventory)))
    if now is not None and now.host == host:
        gone = [each for each in now.returns if each.to and each.to != host and each.vm in inventory.vms]
        found += [_block(inventory.vms[each.vm], "left", f"→ {each.to}", warns=False) for each in gone]
    return tuple(found)


def _note(state: str) -> str:
    """Return a VM's label: its state, or "" if it is running, so that its size is shown instead."""
    return "" if state == "running" else state


def _memory(vm: Vm) -> int:
    owner, spec = vm.owner, vm.spec
    return max(owner.memory_mib if owner is not None else 0, spec.memory_mib if spec is not None else 0)


def _block(vm: Vm, mark: str, note: str, *, warns: bool) -> Block:
    cpus = vm.spec.cpus if vm.spec is not None else 1
    return Block(vm=vm.name, memory_mib=_memory(vm), cpus=cpus, mark=mark, note=note, warns=warns)
