"""The verdict: one sentence on whether the cluster can lose any one machine now, with its key figures."""

import itertools
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from enum import Enum
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.units import format_elapsed
from plasmacloud.common.network_model.health import judge_networks
from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.flaredb.health import judge_metrics
from plasmacloud.lightningstor.health import object_health
from plasmacloud.operations.health.conditions import find_conditions
from plasmacloud.operations.health.incidents import awaits_restart
from plasmacloud.operations.health.pool_backends import backend_problems
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.space import space_conditions
from plasmacloud.vmc.model.incidents import Incident
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.service.machine_loss import Kind, Risk, join_names
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.store_health import StoreHealth
from plasmacloud.vmc.service.vm_state import is_too_large, reason_of, state_of

VMS_UNKNOWN: Final = "The state of your VMs is unknown"
_RECENT: Final = 3


class Level(Enum):
    """A severity. Each has a symbol, so that it does not depend on colour alone."""

    PASS = "pass"  # healthy and fault-tolerant
    WARN = "warn"  # one more failure would cause an outage
    FAIL = "fail"  # something is down now

    @property
    def sign(self) -> str:
        return {"pass": "✓", "warn": "!", "fail": "✕"}[self.value]


class Figure(msgspec.Struct, frozen=True):
    """A key figure. ``says`` is its label, which is shown before the value."""

    value: str
    says: str


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The overall health of the cluster.

    ``headline`` is the summary and ``why`` its reason. If ``since_ns`` is set, the headline is followed by how long ago
    that was. ``up`` of ``wanted`` VMs are known to run. ``may_die`` means that any one machine can be lost.
    """

    level: Level
    headline: str
    why: str = ""
    since_ns: int = 0
    up: int
    wanted: int
    figures: tuple[Figure, ...] = ()
    is_current: bool = True
    """Whether the store has a quorum. If not, it is unknown whether ``unknown`` of the wanted VMs run."""
    unknown: int = 0

    @property
    def may_die(self) -> bool:
        return self.level is Level.PASS

    @property
    def count(self) -> str:
        """How many VMs are up, in words that claim no more than is known."""
        if self.is_current or (self.wanted and not self.unknown):
            return f"{self.up:,} of {self.wanted:,}"
        return f"at least {self.up:,} of {self.wanted:,}" if self.up else "unknown"

    def sentence(self, now_ns: int) -> str:
        """Return the headline and reason as one sentence."""
        ago = f" {format_elapsed(now_ns - self.since_ns)} ago" if self.since_ns else ""
        why = self.why or (f"{self.up} of {self.wanted} VMs up" if self.up < self.wanted else "")
        return f"{self.headline}{ago}" + (f": {why}" if why else "")


def judge(
    snapshot: Snapshot,
    dangers: list[Risk],
    incidents: list[Incident],
    protections: Mapping[str, Protection],
    *,
    excused: Container[str] = (),
    counts: Callable[[Condition], bool] = lambda _: True,
) -> Verdict:
    """Compute the verdict. Lost quorum takes precedence over outages, and outages over single points of failure.

    It ignores the state of the ``excused`` VMs, and the conditions that ``counts`` rejects.
    """
    wanted = [vm for vm in snapshot.inventory.vms.values() if _is_wanted(vm) and vm.name not in excused]
    conditions = [*filter(counts, _warning_conditions(snapshot))]
    findings = itertools.chain(
        _cluster_outages(snapshot, wanted),
        _vm_outages(snapshot, incidents, wanted, conditions),
        _risks(snapshot, dangers),
        _defects(snapshot, conditions),
    )
    level, headline, why, since_ns = next(findings, _Finding(Level.PASS, "Any one host may die"))
    return Verdict(
        level=level,
        headline=headline,
        why=why,
        since_ns=since_ns,
        up=sum(_is_up(vm, snapshot) for vm in wanted),
        wanted=len(wanted),
        figures=_figures(snapshot, incidents, wanted, protections) if snapshot.has_quorum else (),
        is_current=snapshot.has_quorum,
        unknown=0 if snapshot.has_quorum else len(wanted),
    )


def judge_vms(snapshot: Snapshot, vms: Iterable[Vm], protections: Mapping[str, Protection]) -> Verdict:
    """Compute the verdict on some VMs, such as those of a project. It names no other VM and no host."""
    wanted = [vm for vm in vms if _is_wanted(vm)]
    known = {vm.name: protections[vm.name] for vm in wanted if vm.name in protections}
    safe = sum(each.protected for each in known.values())
    level, headline = Level.PASS if safe == len(known) else Level.WARN, f"{safe} of {len(known)} VMs are protected"
    if down := [vm.name for vm in wanted if is_down_or_restarting(vm, snapshot.inventory)]:
        level, headline = Level.FAIL, f"{join_names(down)} {'is' if len(down) == 1 else 'are'} down"
    if not snapshot.has_quorum:
        count = len(wanted)
        return Verdict(level=Level.FAIL, headline=VMS_UNKNOWN, up=0, wanted=count, is_current=False, unknown=count)
    up = sum(_is_up(vm, snapshot) for vm in wanted)
    return Verdict(level=level, headline=headline if wanted else "No VMs are running", up=up, wanted=len(wanted))


class _Finding(NamedTuple):
    """A candidate for the verdict. The first one that is found decides."""

    level: Level
    headline: str
    why: str = ""
    since_ns: int = 0


def _cluster_outages(snapshot: Snapshot, wanted: list[Vm]) -> Iterator[_Finding]:
    """Yield what stops the store, failover or a whole pool."""
    store, hosts = snapshot.store, snapshot.inventory.hosts.values()
    if store is not None and (store.spare < 0 or not store.leader):
        yield _Finding(Level.FAIL, *_without_majority(store))
    if store is not None and (obstacle := store.obstacle()):
        yield _Finding(Level.FAIL, "The store has no healthy majority", obstacle)
    if snapshot.failover_suspended:
        lost_hosts = [host.name for host in hosts if host.lease is None]
        if stuck := [vm.name for vm in wanted if vm.owner is not None and vm.owner.host in lost_hosts]:
            yield _Finding(Level.FAIL, "Failover is suspended", f"{join_names(stuck)} will not restart elsewhere")
    backends = sorted(backend_problems(snapshot), key=lambda problem: not problem.down)
    if backends and backends[0].down and any(vm.spec and vm.spec.pool == backends[0].pool for vm in wanted):
        yield _Finding(Level.FAIL, backends[0].sentence, backends[0].why)


def _vm_outages(
    snapshot: Snapshot, incidents: list[Incident], wanted: list[Vm], conditions: list[Condition]
) -> Iterator[_Finding]:
    """Yield what keeps single VMs or disks down."""
    hosts = snapshot.inventory.hosts.values()
    if running := next((incident for incident in incidents if incident.under_way), None):
        yield _Finding(Level.FAIL, running.what, "", running.began_ns)
    if not any(host.lease is not None for host in hosts):
        yield _Finding(Level.FAIL if wanted else Level.WARN, "No host is alive", "" if wanted else "no VM can run")
    if down := [vm for vm in wanted if is_down(vm, snapshot.inventory) and not is_too_large(vm, snapshot.inventory)]:
        names = [vm.name for vm in down]
        yield _Finding(
            Level.FAIL, f"{join_names(names)} {'is' if len(down) == 1 else 'are'} down", _why_down(snapshot, down)
        )
    if lost := snapshot.protections.losses.unavailable:
        level = Level.FAIL if any(vm.name in lost for vm in wanted) else Level.WARN
        which = f"disk of {lost[0]} is" if len(lost) == 1 else f"disks of {join_names(lost)} are"
        yield _Finding(level, f"The {which} unavailable", "no server with a complete copy is online")
    if conditions and conditions[0].down:
        yield _Finding(Level.FAIL, conditions[0].sentence)
    if names := [vm.name for vm in wanted if awaits_restart(vm, snapshot.inventory)]:
        yield _Finding(Level.FAIL, f"{join_names(names)} {'has' if len(names) == 1 else 'have'} not restarted yet")


def _risks(snapshot: Snapshot, dangers: list[Risk]) -> Iterator[_Finding]:
    """Yield why the next failure would cause an outage."""
    if snapshot.failover_suspended:
        yield _Finding(Level.WARN, "Failover is suspended", "no VM restarts elsewhere if its host dies")
    unsafe = unsafe_data(snapshot)
    if dangers and all(serving for serving, _ in unsafe):
        yield _Finding(Level.WARN, *_endangered(snapshot, dangers))
    if unsafe:
        yield _Finding(Level.WARN if unsafe[0][0] else Level.FAIL, unsafe[0][1])
    if lost := [name for name in snapshot.unchecked if not snapshot.inventory.hosts[name].closed]:
        yield _Finding(Level.WARN, f"{join_names(lost)} stopped responding", "checking the store's members")


def _defects(snapshot: Snapshot, conditions: list[Condition]) -> Iterator[_Finding]:
    """Yield what needs attention although any one machine may die."""
    store = snapshot.store
    if full := [pool for pool in snapshot.inventory.pools if snapshot.disks.is_full(pool)]:
        yield _Finding(Level.WARN, f"The pool {full[0]} is full", "guests stall when their disks cannot grow")
    if failing := [server for server in snapshot.disks.servers.values() if server.problem and not server.backend]:
        yield _Finding(Level.WARN, f"The disk of the storage server {failing[0].name} is failing", failing[0].problem)
    if damage := [each for server in snapshot.disks.servers.values() if server.scrub for each in server.scrub.damage]:
        yield _Finding(Level.WARN, "A pool has damaged data", f"{damage[0].description}: {damage[0].problem.value}")
    if backends := sorted(backend_problems(snapshot), key=lambda problem: not problem.down):
        yield _Finding(Level.WARN, backends[0].sentence, backends[0].why)
    if conditions:
        yield _Finding(Level.WARN, conditions[0].sentence)
    if store is not None and store.alarms:
        yield _Finding(Level.WARN, f"The store {' and '.join(store.alarms.values())}")


def _warning_conditions(snapshot: Snapshot) -> list[Condition]:
    return [
        each for each in (*find_conditions(snapshot), *space_conditions(snapshot)) if each.effect.includes(Effect.WARN)
    ]


def unsafe_services(snapshot: Snapshot) -> dict[str, tuple[bool, str]]:
    """Return the object, metrics and network services that cannot lose a machine.

    The key is the service's CLI command, and the value is whether it is still serving, with a description.
    """
    objects, metrics, networks = snapshot.objects, snapshot.metrics, judge_networks(snapshot.networks)
    used = (
        ("s3", object_health(objects), objects.disks),
        ("flaredb", judge_metrics(metrics), metrics.tenants),
        ("network", networks, not networks.lacks_ovn),
    )
    return {name: (health.serving, health.sentence) for name, health, there in used if there and not health.safe}


def unsafe_data(snapshot: Snapshot) -> list[tuple[bool, str]]:
    """Return the values of `unsafe_services`, worst first."""
    return sorted(unsafe_services(snapshot).values())


def _without_majority(store: StoreHealth) -> tuple[str, str]:
    answering = len(store.members) - len(store.silent)
    if store.spare >= 0:
        return "The store has no leader", "no VM can move until the election finishes"
    needed = -store.spare
    which = "" if needed == len(store.silent) else "one of " if needed == 1 else f"{needed} of "
    return (
        f"{answering} of {len(store.members)} votes left",
        f"no VM can start or fail over. Bring back {which}{join_names(store.silent)}",
    )


def _endangered(snapshot: Snapshot, dangers: list[Risk]) -> tuple[str, str]:
    """Return a headline that names the machines that must not die, and the reason for the first of them."""
    machines = list(dict.fromkeys(danger.machine for danger in dangers))
    hosts = {host.name for host in snapshot.inventory.hosts.values() if host.lease is not None}
    if dangers[0].kind is Kind.STORE and hosts <= set(machines):
        lost = bool(snapshot.store and snapshot.store.silent)
        return f"No {'other ' if lost else ''}host may die", dangers[0].why
    who = "No host may die" if len(hosts) > 1 and hosts <= set(machines) else f"{join_names(machines)} must not die"
    needs_all_votes = snapshot.store is not None and snapshot.store.spare == 0
    if len(machines) == 1 or (needs_all_votes and all(danger.kind is Kind.STORE for danger in dangers)):
        return who, dangers[0].why
    if any(danger.kind is not Kind.HOST for danger in dangers):
        return who, f"{dangers[0].machine}: {dangers[0].why}"
    return who, f"{join_names([vm for danger in dangers for vm in danger.vms])} would not fit on another host"


def _is_wanted(vm: Vm) -> bool:
    return vm.spec is not None and vm.spec.running and not vm.spec.deleted


def _is_up(vm: Vm, snapshot: Snapshot) -> bool:
    """Return whether a VM is known to be up. This includes one that is migrating or that its user has paused."""
    if not snapshot.has_quorum:
        return False
    paused = vm.spec is not None and vm.spec.paused
    return state_of(vm, snapshot.inventory) in ("running", "migrating", *(("paused",) if paused else ()))


def is_down(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a VM should be running, is not, and is not about to start by itself."""
    return _is_wanted(vm) and state_of(vm, inventory) in ("failed", "waiting", "io-error", "unresponsive", "unreadable")


def is_down_or_restarting(vm: Vm, inventory: Inventory) -> bool:
    return is_down(vm, inventory) or awaits_restart(vm, inventory)


def _why_down(snapshot: Snapshot, down: list[Vm]) -> str:
    return reason_of(down[0], snapshot.inventory) or state_of(down[0], snapshot.inventory)


def _figures(
    snapshot: Snapshot, incidents: list[Incident], wanted: list[Vm], protections: Mapping[str, Protection]
) -> tuple[Figure, ...]:
    """Return the failover time, the number of replicated disks and the number of protected VMs; nothing without VMs."""
    if not wanted:
        return ()
    return (_of_failovers(incidents), _of_disks(snapshot, wanted), _of_protection(protections))


def _of_failovers(incidents: list[Incident]) -> Figure:
    done = [each.took_ns for each in incidents if each.took_ns and not (each.restarted or each.under_way)][:_RECENT]
    if not done:
        return Figure("never", "Last failover")
    which = "Duration of the last failover" if len(done) == 1 else f"Slowest of the last {len(done)} failovers"
    return Figure(format_elapsed(max(done)), which)


def _of_disks(snapshot: Snapshot, wanted: list[Vm]) -> Figure:
    names = {(vm.name, vm.spec.uuid) for vm in wanted if vm.spec is not None}
    disks = [copies for copies in snapshot.disks.copies.values() if (copies.vm, copies.uuid) in names]
    safe = sum(map(snapshot.disks.is_safe, disks))
    if any(server.stands_in_for or server.backend for server in snapshot.disks.servers.values()):
        return Figure(f"{safe} of {len(disks)}", "Disks with a second server")
    return Figure(f"{safe} of {len(disks)}", "Disks with a synchronous replica")


def _of_protection(protections: Mapping[str, Protection]) -> Figure:
    without = [name for name, protection in protections.items() if not protection.protected]
    but = f" (not {join_names(without)})" if without else ""
    return Figure(
        f"{len(protections) - len(without)} of {len(protections)}",
        f"VMs protected against host failure{but}",
    )
