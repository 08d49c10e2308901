"""The inventory: the store's records decoded and grouped into hosts, pools and VMs.

An undecodable record affects only its own host or VM, which lists the key in ``illegible``.
"""

import functools
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue
from plasmacloud.control.conditions import CONDITIONS, UPLINK, Condition, Effect, decode_reports
from plasmacloud.control.tracked_dict import TrackedDict
from plasmacloud.control.zone_records import ZONES, decode_zones
from plasmacloud.vmc.model import host_health, records, shutdowns
from plasmacloud.vmc.model.board import Board
from plasmacloud.vmc.model.devices import Devices, GuestStatus, Plugged
from plasmacloud.vmc.model.failover_settings import LEASE_KEY, RESTART_DELAY_KEY, FailoverSettings, failover_settings_in
from plasmacloud.vmc.model.host_health import HISTORIES, HostHistory
from plasmacloud.vmc.model.host_selectors import HOST_TAGS, selects, tags_in
from plasmacloud.vmc.model.machine_stops import MACHINE_STOPS, shutdowns_in
from plasmacloud.vmc.model.migration_settings import (
    AUTO_REPAIR_KEY,
    SETTINGS_KEY,
    AutoRepair,
    auto_repair_in,
    decode_bandwidth,
)
from plasmacloud.vmc.model.records import (
    ConfirmedDeath,
    Departure,
    Drain,
    HostLease,
    HostRecord,
    MigrationTarget,
    Owner,
    Report,
    RunState,
    VmSpec,
)
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export, PoolRecord
from plasmacloud.vmc.model.trash import is_trashed

View = Mapping[str, KeyValue]


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """All records of a host. It is alive if it has a ``lease``. ``illegible`` lists the keys that cannot be decoded."""

    name: str
    record: HostRecord | None = None
    lease: HostLease | None = None
    drain: Drain | None = None
    death: ConfirmedDeath | None = None
    illegible: tuple[str, ...] = ()
    history: HostHistory | None = None
    tags: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()
    """The conditions that affect placement. A host that is not `ready` has none."""

    @property
    def agent_is_silent(self) -> bool:
        return any(each.kind == host_health.AGENT for each in self.conditions)

    @property
    def ready(self) -> bool:
        """Whether the host is alive and its agent has registered its capabilities in this incarnation."""
        return self.lease is not None and self.record is not None and self.record.incarnation == self.lease.incarnation

    @property
    def confirmed_dead(self) -> bool:
        """Whether an operator has declared the host dead and it has not returned since."""
        return self.death is not None and self.lease is None

    @property
    def closed(self) -> bool:
        """Whether the host accepts no VMs."""
        return self.drained or self.stopping

    @property
    def stopping(self) -> bool:
        """Whether the host has announced its stop, and has not registered again since."""
        return self.record is not None and self.record.stopping

    @property
    def keeps_disks(self) -> bool:
        """Whether the host is out of service only briefly, so that its replicas are awaited."""
        return self.stopping if self.drain is None else not self.drain.disks

    @property
    def drained(self) -> bool:
        """Whether an operator has drained the host. An undecodable drain record also counts."""
        return self.drain is not None or records.DRAINS + self.name in self.illegible


class Vm(msgspec.Struct, frozen=True, kw_only=True):
    """All records of a VM except its moves."""

    name: str
    spec: VmSpec | None = None
    owner: Owner | None = None
    export: Export | None = None
    report: Report | None = None
    arrival: MigrationTarget | None = None
    departure: Departure | None = None
    illegible: tuple[str, ...] = ()

    @property
    def current_export(self) -> Export | None:
        """The pool's export record, if it is for the owner's generation."""
        return self.export if self.owner and self.export and _same(self.owner, self.export) else None

    @property
    def highest_generation(self) -> int:
        """The highest generation in any record. It exceeds the owner's if that was lost or the store was restored."""
        named = self.owner or self.spec
        records = (self.owner, self.export, self.report)
        return max((each.generation for each in records if each and named and each.uuid == named.uuid), default=0)

    @property
    def assigned_hosts(self) -> tuple[str, ...]:
        """The host that it is assigned to, and the one that it is moving to."""
        return tuple(dict.fromkeys(filter(None, (self.owner.host, self.owner.next_host)))) if self.owner else ()

    @property
    def has_screen(self) -> bool:
        """Whether the guest was started with a screen."""
        started = self.owner.screen if self.owner is not None else None
        return self.spec is not None and (self.spec.screen if started is None else started)

    @property
    def running_hardware(self) -> int | None:
        """The hardware version that its guest runs with, or None if no host reports a guest."""
        report = self.current_report
        return None if report is None or report.state is RunState.ENDED else report.hardware

    @property
    def running_devices(self) -> Devices | None:
        """The devices that its guest has, or None if no host reports a guest."""
        report = self.current_report
        return None if report is None or report.state is RunState.ENDED else (report.plugged or Plugged()).devices

    @property
    def closing_disks(self) -> frozenset[str]:
        """The disks that its guest has released, but that QEMU still has open."""
        report = self.current_report
        return report.plugged.closing if report and report.plugged and self.running_devices else frozenset()

    @property
    def board(self) -> Board | None:
        """The board of its guest, if that was started with space to grow."""
        report = self.current_report
        board = report.plugged.board if report and report.plugged and report.state is not RunState.ENDED else None
        return board if board is not None and board.limit != board.boot else None

    @property
    def guest(self) -> GuestStatus:
        """What its host knows about the guest's operating system."""
        report = self.current_report
        return report.guest if report is not None and report.state is not RunState.ENDED else GuestStatus()

    @property
    def bridges(self) -> set[str]:
        """The bridges that its guest is attached to, or will be when it starts."""
        if self.owner is not None and (devices := self.running_devices) is not None:
            return host_health.bridges_used(self.owner.segment, devices)
        return host_health.bridges_used(self.spec.segment, self.spec.devices) if self.spec is not None else set()

    def has_tags(self, tags: Iterable[str]) -> bool:
        return set(tags) <= set(self.spec.tags if self.spec is not None else ())

    @property
    def pool_says(self) -> str:
        """The pool's progress or problem with the disk. Empty if the disk is exported or not needed."""
        export = self.export if self.owner and self.export and self.export.uuid == self.owner.uuid else None
        return "" if export is None or export.name else export.problem

    @property
    def awaits_backup(self) -> bool:
        """Whether the guest or its starting QEMU is held up by a live restore, as it would be on any host."""
        return self.current_export is not None and self.current_export.awaits_backup

    @property
    def matches_spec(self) -> bool:
        """Whether the guest is running, or is paused at its user's request rather than by a failure."""
        state = self.run_state
        paused = self.spec is not None and self.spec.paused and state is RunState.PAUSED
        return (paused or state is RunState.RUNNING) and not (self.current_report and self.current_report.stall)

    @property
    def has_missed_shutdown(self) -> bool:
        """Whether the guest still runs although its time to shut down is over."""
        return shutdowns.has_missed_shutdown(self.spec, self.owner, self.report)

    @property
    def is_resuming(self) -> bool:
        """Whether the guest is paused, and only waits for its host to resume it."""
        report = self.current_report
        return report is not None and report.state is RunState.PAUSED and not report.stall and not self.matches_spec

    @property
    def current_report(self) -> Report | None:
        """The host's report, if it is for the owner's generation."""
        return self.report if self.owner and self.report and _same(self.owner, self.report) else None

    @property
    def run_state(self) -> RunState | None:
        return self.current_report.state if self.current_report else None


def _same(owner: Owner, other: Export | Report) -> bool:
    return (owner.uuid, owner.generation) == (other.uuid, other.generation)


class Inventory(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """All hosts, pools and VMs, keyed and sorted by name. ``zones`` has the zone of each machine that has one."""

    hosts: dict[str, Host]
    pools: dict[str, PoolRecord]
    vms: dict[str, Vm]
    zones: dict[str, str] = {}
    conditions: dict[str, tuple[Condition, ...]] = {}
    """The conditions of each machine that has any, whether or not it is a host."""
    disk_hosts: dict[str, tuple[str, ...]] = {}
    """This maps each disk to the hosts of its live, in-sync replicas. The host of the primary comes first."""
    replicas: ReplicaStatus = ReplicaStatus({}, {})
    migration_bandwidth: int = 0
    repairs_itself: bool = False
    """Whether automatic repair is on."""
    shutdowns: dict[str, str] = {}
    """By UUID, the VMs that must be down because a stopping machine takes their disk or the quorum with it."""
    failover_times: FailoverSettings = FailoverSettings()
    """The cluster's lease and restart delay, without any suspension."""

    @functools.cached_property
    def owning_hosts(self) -> frozenset[str]:
        """The hosts to which a VM is assigned."""
        return frozenset(vm.owner.host for vm in self.vms.values() if vm.owner and vm.owner.host)

    @functools.cached_property
    def vms_by_host(self) -> Mapping[str, list[Vm]]:
        """The VMs that are assigned to each host or are moving to it."""
        by_host: dict[str, list[Vm]] = {}
        for vm in self.vms.values():
            for host in vm.assigned_hosts:
                by_host.setdefault(host, []).append(vm)
        return by_host

    @functools.cached_property
    def capacities(self) -> dict[str, Any]:
        """The cache of `host_capacities`, which depends only on a host, its zone and its VMs."""
        return {}

    @functools.cached_property
    def failovers(self) -> dict[str, Any]:
        """The cache of `MachineLosses.failover`, whose result depends on nothing else."""
        return {}

    def is_among(self, host: str, selectors: Collection[str]) -> bool:
        """Return whether a VM's list of required or preferred hosts includes this host."""
        return selects(selectors, host, self.zones.get(host, ""), self.hosts[host].tags if host in self.hosts else ())


_FIELDS: Final[Mapping[str, tuple[type[Any], type[Any], str]]] = {
    records.HOSTS: (HostRecord, Host, "record"),
    records.ALIVE: (HostLease, Host, "lease"),
    records.DRAINS: (Drain, Host, "drain"),
    records.DEATHS: (ConfirmedDeath, Host, "death"),
    records.POOLS: (PoolRecord, PoolRecord, "record"),
    records.VMS: (VmSpec, Vm, "spec"),
    records.OWNERS: (Owner, Vm, "owner"),
    records.EXPORTS: (Export, Vm, "export"),
    records.REPORTS: (Report, Vm, "report"),
    records.ARRIVALS: (MigrationTarget, Vm, "arrival"),
    records.DEPARTURES: (Departure, Vm, "departure"),
    records.COPIES: (Copies, Copies, "record"),
    records.SERVERS: (DiskServer, DiskServer, "record"),
}
"""By key prefix: the record type, the object that it belongs to, and the field that holds it."""


_SMALL: Final = (
    ZONES,
    CONDITIONS,
    HISTORIES,
    HOST_TAGS,
    SETTINGS_KEY,
    AUTO_REPAIR_KEY,
    MACHINE_STOPS,
    LEASE_KEY,
    RESTART_DELAY_KEY,
)
"""The other keys of an inventory. Their number does not grow with the VMs, so they are decoded after every change."""
PREFIXES: Final = (*(prefix for prefix, (_, owner, _) in _FIELDS.items() if owner in (Host, PoolRecord, Vm)), *_SMALL)
"""The key prefixes from which an `Inventory` without replicas is built."""


class InventoryReader:
    """Builds inventories from the store's records. It decodes and rebuilds only what has changed since the last one.

    Successive inventories share their unchanged parts, so nothing may modify an inventory.
    The VMs in the `trash` and their disks are omitted. ``with_trash`` is for the code that keeps disks replicated.
    """

    def __init__(self, *, with_trash: bool = False) -> None:
        self._with_trash = with_trash
        self._seen: dict[str, KeyValue] = {}
        self._small: dict[str, KeyValue] = {}
        self._fields: dict[tuple[type[Any], str], dict[str, Any]] = {}  # by object and key prefix; None if undecodable
        self._objects = {owner: TrackedDict[Any]() for _, owner, _ in _FIELDS.values()}
        self._disk_hosts, self._copies = TrackedDict[tuple[str, ...]](), TrackedDict[Copies]()
        self._server_hosts: dict[str, str] = {}
        self._are_hosts_reusable = False
        self._last = Inventory(hosts={}, pools={}, vms={})

    def read(self, view: View) -> Inventory:
        """Return the inventory of a view, which is compared with the previous one key by key."""
        seen = self._seen
        changed = [key for key, kv in view.items() if (known := seen.get(key)) is not kv and known != kv]
        if len(view) != len(seen) + sum(key not in seen for key in changed):
            changed += [key for key in seen if key not in view]
        return self.update(view, changed)

    def update(self, view: View, changed: Iterable[str]) -> Inventory:
        """Return the inventory of a view that differs from the previous one at most in the ``changed`` keys."""
        touched: dict[type[Any], set[str]] = {}
        for key in changed:
            kv, prefix = view.get(key), key[: key.find("/", len(records.PREFIX)) + 1]
            _set(self._seen, key, kv)
            if prefix in _FIELDS:
                (kind, owner, _), name = _FIELDS[prefix], key[len(prefix) :]
                touched.setdefault(owner, set()).add(name)
                fields = self._fields.setdefault((owner, name), {})
                if kv is None:
                    fields.pop(prefix, None)
                else:
                    fields[prefix] = _decode(kv.value, kind, name)
            elif key.startswith(_SMALL):
                _set(self._small, key, kv)
                touched.setdefault(Host, set())
        if touched:
            before = dict(self._objects)
            for owner, names in touched.items():
                built = {name: self._build(owner, name) for name in names}
                self._objects[owner] = before[owner].after(built, is_sorted=True)
            if Copies in touched or DiskServer in touched:
                self._index_disks(before[Copies], touched.get(Copies, ()))
            last, self._last = self._last, self._assemble(touched.keys())
            _inherit_caches(self._last, last, touched.get(Vm, ()))
        return self._last

    def _build(self, owner: type[Any], name: str) -> Any:
        """Return a host, a VM or a single record, or None if it no longer exists."""
        fields = self._fields[owner, name]
        if not fields:
            del self._fields[owner, name]
            return None
        first = next(iter(fields.values()))
        if not self._with_trash and is_trashed(first.vm if isinstance(first, Copies) else name):
            return None
        if owner not in (Host, Vm):
            return first
        legible = {_FIELDS[prefix][2]: record for prefix, record in fields.items() if record is not None}
        illegible = [prefix + name for prefix, record in fields.items() if record is None]
        return owner(name=name, illegible=tuple(sorted(illegible)), **legible)

    def _index_disks(self, before: Mapping[str, Copies], changed: Collection[str]) -> None:
        """Update the records and the hosts of the disks. Unless a server's host has changed, the others stay."""
        records_now, servers = self._objects[Copies], self._objects[DiskServer].values()
        disks: dict[str, Copies | None] = {before[name].disk: None for name in changed if name in before}
        disks |= {records_now[name].disk: records_now[name] for name in changed if name in records_now}
        if disks:
            live = {disk: None if it is None or it.deleted else it for disk, it in disks.items()}
            self._copies = self._copies.after(live, is_sorted=True)
        named = {server.name: server for server in servers}
        hosts = {name: it.host for name, it in named.items() if it.host and not (it.problem or it.backend)}
        if hosts != self._server_hosts:
            self._server_hosts, self._disk_hosts = hosts, TrackedDict()
            disks = {it.disk: it for it in records_now.values()}
        if hosts and disks:
            self._disk_hosts = self._disk_hosts.after(
                {
                    disk: None if it is None else tuple([hosts[name] for name in it.complete if name in hosts])
                    for disk, it in disks.items()
                },
                is_sorted=True,
            )

    def _assemble(self, touched: Collection[type[Any]]) -> Inventory:
        servers = {server.name: server for server in self._objects[DiskServer].values()}
        parts: dict[str, Any] = {
            "pools": self._objects[PoolRecord],
            "vms": self._objects[Vm],
            "disk_hosts": self._disk_hosts,
            "replicas": ReplicaStatus(servers, self._copies),
        }
        if Host not in touched and self._are_hosts_reusable:
            return msgspec.structs.replace(self._last, **parts)
        small = dict(sorted(self._small.items()))
        reports = decode_reports(kv for key, kv in small.items() if key.startswith(CONDITIONS))
        kinds = {it.kind for sources in reports.values() for each in sources.values() for it in each}
        self._are_hosts_reusable = UPLINK not in kinds  # Whether an uplink matters depends on the VMs.
        inventory = Inventory(
            hosts={
                name: msgspec.structs.replace(host, history=_history(small, name), tags=tags_in(small, name))
                for name, host in self._objects[Host].items()
            },
            zones=decode_zones([kv for key, kv in small.items() if key.startswith(ZONES)]),
            migration_bandwidth=decode_bandwidth(small.get(SETTINGS_KEY)),
            repairs_itself=auto_repair_in(small) is not AutoRepair.OFF,
            shutdowns=shutdowns_in(small),
            failover_times=failover_settings_in(small),
            **parts,
        )
        return _with_conditions(inventory, reports)


def _inherit_caches(new: Inventory, old: Inventory, changed_vms: Collection[str]) -> None:
    """Give an inventory what its predecessor has computed about the hosts that have not changed."""
    if (known := vars(old).get("vms_by_host")) is None:
        return
    arrived: dict[str, list[Vm]] = {}
    for name in changed_vms:
        for host in old.vms[name].assigned_hosts if name in old.vms else ():
            arrived.setdefault(host, [])
        for host in new.vms[name].assigned_hosts if name in new.vms else ():
            arrived.setdefault(host, []).append(new.vms[name])
    by_host = dict(known)
    for host, vms in arrived.items():
        vms.extend(vm for vm in by_host.get(host, ()) if vm.name not in changed_vms)
        _set(by_host, host, sorted(vms, key=lambda vm: vm.name) or None)
    vars(new)["vms_by_host"] = by_host
    for host, capacity in old.capacities.copy().items():  # A thread may be adding to the original.
        is_same = new.hosts.get(host) == old.hosts[host] and new.zones.get(host) == old.zones.get(host)
        if is_same and host not in arrived:
            new.capacities[host] = capacity


def _set(values: dict[str, Any], key: str, value: object) -> None:
    """Store a value, or with None, remove its key."""
    if value is None:
        values.pop(key, None)
    else:
        values[key] = value


def _history(view: View, host: str) -> HostHistory | None:
    return decode_or_none(view.get(HISTORIES + host), HostHistory)


def _with_conditions(inventory: Inventory, reports: Mapping[str, Mapping[str, tuple[Condition, ...]]]) -> Inventory:
    """Add the reported conditions, and those that follow from a missing heartbeat or from a host's history."""
    conditions = {machine: [it for each in sources.values() for it in each] for machine, sources in reports.items()}
    if any(it.kind == UPLINK for each in conditions.values() for it in each):
        used = {bridge for vm in inventory.vms.values() for bridge in vm.bridges}  # Other bridges are not ours.
        conditions = {machine: host_health.affecting(each, used, Effect.NOTE) for machine, each in conditions.items()}
    hosts = dict(inventory.hosts)
    for name, host in inventory.hosts.items():
        if host.record is None or not host.ready:
            continue
        own = conditions.setdefault(name, [])
        if host_health.HEARTBEAT_SOURCE not in reports.get(name, ()):
            own.append(host_health.silent_agent(name))
        if host.history is not None and (reason := host.history.probation_reason(host.record.incarnation)):
            own.append(host_health.probation(name, reason))
        if placing := [it for it in own if it.effect.includes(Effect.AVOID) or it.kind == host_health.PROBATION]:
            hosts[name] = msgspec.structs.replace(host, conditions=tuple(placing))
    by_machine = {machine: tuple(each) for machine, each in conditions.items() if each}
    return msgspec.structs.replace(inventory, hosts=hosts, conditions=by_machine)


def _decode(value: bytes, kind: type[Any], name: str) -> Any:
    """Decode a record, or return None if that fails. A name that differs from the key makes it undecodable."""
    try:
        record = records.decode_record(value, kind)
    except msgspec.MsgspecError:
        return None
    return None if kind in (VmSpec, HostRecord, PoolRecord) and record.name != name else record
