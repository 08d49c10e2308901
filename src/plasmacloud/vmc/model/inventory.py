"""The records of the VM plane, read: hosts, pools and VMs as objects instead of keys and values.

A record that cannot be read harms only what it is about: it is named in ``illegible``, and everybody else goes on.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import (
    Arrival,
    ConfirmedDeath,
    Departure,
    Drain,
    Export,
    HostLease,
    HostRecord,
    Owner,
    PoolRecord,
    Report,
    RunState,
    VmSpec,
)

View = Mapping[str, KeyValue]


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """``lease``: it is alive. ``illegible``: keys of its records that nobody here understands."""

    name: str
    record: HostRecord | None = None
    lease: HostLease | None = None
    drain: Drain | None = None
    death: ConfirmedDeath | None = None
    illegible: tuple[str, ...] = ()

    @property
    def ready(self) -> bool:
        """Alive, and its agent has said in this life what it can do."""
        return self.lease is not None and self.record is not None and self.record.incarnation == self.lease.incarnation

    @property
    def confirmed_dead(self) -> bool:
        """An operator has said so, and it has not been alive since."""
        return self.death is not None and self.lease is None

    @property
    def closed(self) -> bool:
        """It gets no VMs. A drain that cannot be read counts, too."""
        return self.drain is not None or records.DRAINS + self.name in self.illegible


class Vm(msgspec.Struct, frozen=True, kw_only=True):
    """All that is known of a VM but its moves."""

    name: str
    spec: VmSpec | None = None
    owner: Owner | None = None
    export: Export | None = None
    report: Report | None = None
    arrival: Arrival | None = None
    departure: Departure | None = None
    illegible: tuple[str, ...] = ()

    @property
    def current_export(self) -> Export | None:
        """What the pool says of the owner's generation."""
        return self.export if self.owner and self.export and _same(self.owner, self.export) else None

    @property
    def highest_generation(self) -> int:
        """That anybody knows of: higher than the owner's when its record was lost, or the store was restored."""
        named = self.owner or self.spec
        records = (self.owner, self.export, self.report)
        return max((each.generation for each in records if each and named and each.uuid == named.uuid), default=0)

    @property
    def has_screen(self) -> bool:
        """Whether its guest was started with one."""
        started = self.owner.screen if self.owner is not None else None
        return self.spec is not None and (self.spec.screen if started is None else started)

    @property
    def running_hardware(self) -> int | None:
        """The hardware version that its guest runs with, or None if no host reports a guest."""
        report = self.current_report
        return None if report is None or report.state is RunState.ENDED else report.hardware

    @property
    def pool_says(self) -> str:
        """How far the pool is with the disk, or what hinders it; nothing: it is open, or not wanted."""
        export = self.export if self.owner and self.export and self.export.uuid == self.owner.uuid else None
        return "" if export is None or export.name else export.problem

    @property
    def runs_as_wanted(self) -> bool:
        """Its guest runs, or stands still since its user has paused it; and not because something is wrong."""
        state = self.current_report.state if self.current_report else None
        paused = self.spec is not None and self.spec.paused and state is RunState.PAUSED
        return paused or state is RunState.RUNNING

    @property
    def current_report(self) -> Report | None:
        """What a host says of the owner's generation."""
        return self.report if self.owner and self.report and _same(self.owner, self.report) else None


def _same(owner: Owner, other: Export | Report) -> bool:
    return (owner.uuid, owner.generation) == (other.uuid, other.generation)


class Inventory(msgspec.Struct, frozen=True, kw_only=True):
    """Everything, by name, in the order of the names."""

    hosts: dict[str, Host]
    pools: dict[str, PoolRecord]
    vms: dict[str, Vm]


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
    records.ARRIVALS: (Arrival, Vm, "arrival"),
    records.DEPARTURES: (Departure, Vm, "departure"),
}
"""By prefix: what the record is, and of what it is which field."""


class _Known(NamedTuple):
    """A version of a record, decoded. ``record`` None: it cannot be read."""

    revision: int
    of: type[Any]
    name: str
    field: str
    record: Any


class InventoryReader:
    """Reads views, and decodes each version of a record once."""

    def __init__(self) -> None:
        self._known: dict[str, _Known | None] = {}  # by key; None: it is about something else

    def read(self, view: View) -> Inventory:
        """What the records of the view say."""
        before, self._known = self._known, {}
        found: dict[type[Any], dict[str, dict[str, Any]]] = {Host: {}, PoolRecord: {}, Vm: {}}
        for key, kv in view.items():
            known = before.get(key, _NEW)
            if known is _NEW or (known is not None and known.revision != kv.mod_revision):
                known = _decode(key, kv)
            self._known[key] = known
            if known is None:
                continue
            fields = found[known.of].setdefault(known.name, {})
            if known.record is None:
                fields["illegible"] = (*fields.get("illegible", ()), key)
            else:
                fields[known.field] = known.record
        pools = sorted(found[PoolRecord].items())
        return Inventory(
            hosts={name: Host(name=name, **fields) for name, fields in sorted(found[Host].items())},
            pools={name: fields["record"] for name, fields in pools if "record" in fields},
            vms={name: Vm(name=name, **fields) for name, fields in sorted(found[Vm].items())},
        )


_NEW: Final = _Known(-1, Vm, "", "", None)


def _decode(key: str, kv: KeyValue) -> _Known | None:
    """None: its prefix is none of these. A record that is about something else than its key cannot be read either."""
    prefix = key[: key.find("/", len(records.PREFIX)) + 1]
    if prefix not in _FIELDS:
        return None
    kind, of, field = _FIELDS[prefix]
    name = key.removeprefix(prefix)
    try:
        record = records.decode_record(kv.value, kind)
    except msgspec.MsgspecError:
        record = None
    if kind in (VmSpec, HostRecord, PoolRecord) and record is not None and record.name != name:
        record = None
    return _Known(kv.mod_revision, of, name, field, record)
