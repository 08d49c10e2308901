"""The EC2 IDs of a project's VMs, disks and snapshots, which all requests share until a record changes. No I/O."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final

import msgspec

from plasmacloud.control.partitioned_view import records_below
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.ec2.records import Record, derived_id
from plasmacloud.vmc.model import ec2_keys
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.records import OWNERS, VMS, VmSpec
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.model.trash import expires

_KEPT_PROJECTS: Final = 32
_LATEST: Final[dict[str, "ProjectIndex"]] = {}
_Sources = tuple[View, View, View, View]
"""The stored specs, owners, snapshots and EC2 records of all projects."""


class ProjectIndex:
    """What the IDs of one project stand for, whoever asks. Nothing may modify what it returns."""

    def __init__(self, project: str, inventory: Inventory, sources: _Sources, before: "ProjectIndex | None") -> None:
        self._project, self._vms, self.sources = project, inventory.vms, sources
        self._snapshots, prefix = sources[2], prefix_of(project)
        self._stored: dict[str, bytes] = {
            key.removeprefix(prefix): kv.value for key, kv in records_below(sources[3], prefix).items()
        }
        self._decoded: dict[bytes, Record] = {} if before is None else before._decoded

    @cached_property
    def records(self) -> dict[str, Record]:
        """The project's records by ID. Only those that the previous index lacked are decoded."""
        known = self._decoded
        self._decoded = {it: known.get(it) or msgspec.json.decode(it, type=Record) for it in self._stored.values()}
        return {name: self._decoded[value] for name, value in self._stored.items()}

    @cached_property
    def record_bytes(self) -> dict[str, int]:
        return {name: len(value) for name, value in self._stored.items()}

    def records_of(self, kind: str) -> dict[str, Record]:
        return self._by_kind.get(kind, {})

    @cached_property
    def _by_kind(self) -> dict[str, dict[str, Record]]:
        by_kind = defaultdict[str, dict[str, Record]](dict)
        for name, record in self.records.items():
            by_kind[name.partition("-")[0]][name] = record
        return by_kind

    @cached_property
    def uuids(self) -> set[str]:
        """The UUIDs of all VMs, including those of other projects and those whose spec is unreadable."""
        return {each.uuid for vm in self._vms.values() for each in (vm.spec, vm.owner) if each is not None}

    @cached_property
    def specs(self) -> dict[str, VmSpec]:
        """The project's VMs by instance ID."""
        # A restored VM keeps its record, and so its ID, even with a new UUID. If its former disk is then adopted,
        # the VM with the former UUID needs another ID.
        ids = {record.vm: name for name, record in self.records_of("i").items() if record.vm in self.uuids}
        taken, specs = set(ids.values()), {}
        for name, vm in self._vms.items():
            if (spec := vm.spec) is not None and not spec.staging and project_of(name) == self._project:
                usual = instance_id(spec.uuid)
                specs[ids.get(spec.uuid) or (derived_id("i", spec.uuid) if usual in taken else usual)] = spec
        return specs

    @cached_property
    def instance_ids(self) -> set[str]:
        """The IDs of the project's VMs, and of the instances that have only a record."""
        return self.specs.keys() | self.records_of("i").keys()

    @cached_property
    def ids_by_name(self) -> dict[str, str]:
        """The instance ID of each VM."""
        return {spec.name: name for name, spec in self.specs.items()}

    @cached_property
    def holders(self) -> dict[str, VmSpec]:
        """The terminated instances whose VM remains for its volumes; see `retained_volumes`."""
        return {
            name: spec
            for name, record in self.records_of("i").items()
            if (spec := self.specs.get(name)) and record.final_starts == spec.starts and not spec.running
        }

    def volumes_of(self, instance: str) -> Iterator[tuple[str, str]]:
        """Yield the volume ID and the name of each disk of an instance or holder."""
        spec, known = self.specs[instance], self.records_of("vol")
        for disk in (*disks_of(spec),) if instance in self.holders else (ROOT_DISK, *disks_of(spec)):
            if (name := self._recorded_volumes.get((spec.uuid, disk))) is None:
                name = derived_id("vol", spec.uuid, disk)
                if name in known and known[name].vm in self.uuids:  # A restored VM may have it; see `specs`.
                    name = derived_id("vol", name)
            yield name, disk

    @cached_property
    def _recorded_volumes(self) -> dict[tuple[str, str], str]:
        return {(record.vm, record.disk): name for name, record in self.records_of("vol").items()}

    @cached_property
    def volumes(self) -> Mapping[str, str]:
        """The instance ID of each volume, which is empty if the volume was never attached."""
        unattached = {name: "" for name, record in self.records_of("vol").items() if not record.vm}
        return unattached | {name: instance for instance in self.specs for name, _ in self.volumes_of(instance)}

    @cached_property
    def snapshots(self) -> dict[str, tuple[str, Snapshot | None]]:
        """The instance ID and the stored record of each snapshot. One that has failed has no such record."""
        known, by_uuid = self.records_of("snap"), {it.uuid: name for name, it in self.specs.items() if not it.deleted}
        found: dict[str, tuple[str, Snapshot | None]] = {
            name: (by_uuid[record.vm], None)
            for name, record in known.items()
            if record.vm in by_uuid and record.problem
        }
        for it in decode_snapshots(self._snapshots[key] for key in sorted(self._snapshots)):
            if it.uuid in by_uuid and not (it.deleted or expires(it.name)):
                own = known.get(it.name)  # A snapshot that this API has taken is named by its ID.
                name = it.name if own is not None and own.vm == it.uuid else derived_id("snap", it.uuid, it.id)
                found[name] = by_uuid[it.uuid], it
        return found


def index_of(project: str, inventory: Inventory, stored: View) -> ProjectIndex:
    """Return a project's index. It is the previous one if the view shares the records that this was built from."""
    specs, owners, snapshots, records = (records_below(stored, it) for it in (VMS, OWNERS, SNAPSHOTS, ec2_keys.PREFIX))
    sources, index = (specs, owners, snapshots, records), _LATEST.pop(project, None)
    if index is None or any(old is not new for old, new in zip(index.sources, sources, strict=True)):
        index = ProjectIndex(project, inventory, sources, index)
    _LATEST[project] = index
    if len(_LATEST) > _KEPT_PROJECTS:
        del _LATEST[next(iter(_LATEST))]
    return index
