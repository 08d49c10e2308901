"""Decides the next step in exporting a VM's disk. This is a pure function of the records and the disk's state.

Two rules make the `Export` record a proof of fencing. They follow from the order of the steps, each of which is
finished before the next one is chosen:

1. The record of a generation is written only when no export of another generation is open.
2. No export is opened for a generation lower than one seen before. A new generation is stored in the disk's metadata
   before anything is done for it, so this also holds after a restart with a stale view of the store.

A store that was restored from an old snapshot asks for an outdated generation. The pool then publishes the generation
from its metadata, and the controller continues above that.

A generation keeps its export for as long as the owner record names a host, because that host may be running the VM.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.records import Owner, VmSpec, export_name
from plasmacloud.vmc.model.snapshots import is_copy
from plasmacloud.vmc.model.storage_records import Copies, Export, disk_name


class Vm(msgspec.Struct, frozen=True, kw_only=True):
    """The records of a VM that the pool reads."""

    name: str
    spec: VmSpec | None = None
    owner: Owner | None = None
    export: Export | None = None
    copies: Copies | None = None

    @property
    def uuid(self) -> str:
        """The VM's UUID from its owner record or, after deletion, from its disk. Empty if neither exists."""
        named = self.owner or self.copies
        return "" if named is None else named.uuid

    @property
    def current_spec(self) -> VmSpec | None:
        """The spec, unless it belongs to a later VM of the same name."""
        return self.spec if self.spec is not None and self.spec.uuid == self.uuid else None

    @property
    def original_name(self) -> str:
        """The name that the VM was created with, if it has been renamed since."""
        named = (each for each in (self.spec, self.copies) if each is not None and each.uuid == self.uuid)
        return next((each.original_name for each in named), "")

    @property
    def disk(self) -> str | None:
        """The name of the VM's disk, or None if it has none."""
        return disk_name(self.original_name or self.name, self.uuid) if self.uuid else None

    @property
    def published_generation(self) -> int:
        """The generation below which the export record proves a fence."""
        return self.export.generation if self.export is not None and self.export.uuid == self.uuid else 0

    @property
    def may_be_removed(self) -> bool:
        """Whether the VM is deleted, and no host runs it."""
        return self.spec is not None and self.spec.deleted and self.owner is not None and not self.owner.host

    def export_name(self, generation: int) -> str:
        return export_name(self.original_name or self.name, self.uuid, generation)


class DiskState(msgspec.Struct, frozen=True, kw_only=True):
    """The local state of a VM's disk."""

    exists: bool = False
    generation: int = 0
    """The highest generation seen, from the disk's metadata."""
    open: frozenset[int] = frozenset()
    """The generations that have an open export."""
    lost_generation: int = 0
    """The generation that had the disk at a power cut. Its guest relies on writes that may be lost."""
    opened_ns: int = 0
    closed: int = 0
    """The generation whose export was closed last."""
    closed_ns: int = 0
    progress: str = ""
    """A progress message while the disk is being created."""
    problem: str = ""
    """The error of a failed step, until it is time to retry."""
    problem_of: int = 0
    """The generation of that step. Another generation is tried at once."""


class Note(msgspec.Struct, frozen=True):
    """Record durably that this generation was seen."""

    generation: int


class Close(msgspec.Struct, frozen=True):
    """Close the exports of these generations. The step is complete only when they are certainly gone.

    With ``rest``, no other export follows, so the disk's file is closed too.
    """

    generations: frozenset[int]
    rest: bool = False


class Make(msgspec.Struct, frozen=True):
    """Start to create the disk from its image."""

    image: str
    size_bytes: int


class Open(msgspec.Struct, frozen=True):
    """Open the export of this generation."""

    generation: int


class Write(msgspec.Struct, frozen=True):
    """Publish the export record."""

    export: Export


class Remove(msgspec.Struct, frozen=True):
    """Delete the disk and its metadata."""


Step = Note | Close | Make | Open | Write | Remove


def next_step(
    vm: Vm,
    disk: DiskState,
    *,
    pool: str,
    address: str,
    tls: bool = False,
    moving: bool = False,
    volumes: Mapping[str, int] | None = None,
    volume_problem: str = "",
    awaits_backup: bool = False,
) -> Step | None:
    """Return the next step, or None if there is nothing to do.

    ``pool``, ``address`` and ``tls`` describe this server. The other keyword arguments are published with an export.
    """
    owner = vm.owner
    if owner is None or owner.generation < 1:
        return None  # The VM has never been assigned to a host.
    sizes = dict(volumes or {})
    if owner.generation < disk.generation:
        return _overtaken(vm, owner, disk, address, sizes, tls=tls)
    spec = vm.current_spec
    if not disk.exists and (spec is None or spec.pool != pool):
        return None
    wanted = frozenset({owner.generation} if owner.host else ())
    if disk.problem and disk.problem_of == owner.generation:
        if owner.generation == disk.generation and not disk.open - wanted:
            return _write(vm, replace(_fence_proof(vm, disk), problem=disk.problem))
        return report_problem(vm, disk.problem)
    if not wanted and spec is not None and spec.deleted:
        return _remove(vm, owner, disk)
    if owner.generation > disk.generation:
        return Note(owner.generation)
    if wanted and owner.generation == disk.lost_generation:
        return Note(owner.generation + 1)  # As after a restore of the store, the controller continues above this.
    if disk.open - wanted:
        return Close(disk.open - wanted, rest=not wanted)
    if not wanted and (disk.exists or spec is None or not is_copy(spec)):
        return _write(vm, _fence_proof(vm, disk))
    if disk.progress:
        return report_problem(vm, disk.progress)
    if not disk.exists:
        assert spec is not None
        return Make(spec.image, spec.disk_bytes)
    if not disk.open:
        return Open(owner.generation)
    export = _open_export(vm, disk, address, sizes, tls=tls)
    return _write(vm, replace(export, moving=moving, volume_problem=volume_problem, awaits_backup=awaits_backup))


def _overtaken(vm: Vm, owner: Owner, disk: DiskState, address: str, sizes: dict[str, int], *, tls: bool) -> Step | None:
    """Publish the export of the recorded generation, which is ahead of the owner. The view may just be lagging."""
    if disk.open - {disk.generation}:
        return Close(disk.open - {disk.generation})  # Rule 1
    if not disk.open:
        return _write(vm, replace(_fence_proof(vm, disk), writes_lost=owner.generation == disk.lost_generation))
    return _write(vm, _open_export(vm, disk, address, sizes, tls=tls))


def _remove(vm: Vm, owner: Owner, disk: DiskState) -> Step | None:
    if disk.open:
        return Close(disk.open, rest=True)
    if disk.exists or disk.generation or disk.progress:
        return Remove()
    return _write(vm, Export(uuid=owner.uuid, generation=owner.generation, name="", disk_removed=True))


def report_problem(vm: Vm, text: str, *, data_missing: bool = False, rollback_fails: bool = False) -> Write | None:
    """Return the step that tells the VM's user why its disk is not exported, or None if that is already published."""
    assert vm.owner is not None
    status = Export(uuid=vm.uuid, generation=0, name="", problem=text)  # It has generation 0, as it proves no fence.
    return _write(vm, replace(status, data_missing=data_missing, rollback_fails=rollback_fails))


def _fence_proof(vm: Vm, disk: DiskState) -> Export:
    """Return the record of the generation in the disk's metadata, without an open export."""
    closed = (vm.export_name(disk.closed),) if disk.closed else ()
    return Export(uuid=vm.uuid, generation=disk.generation, name="", closed=closed, closed_ns=disk.closed_ns)


def _open_export(vm: Vm, disk: DiskState, address: str, sizes: dict[str, int], *, tls: bool) -> Export:
    proof, name = _fence_proof(vm, disk), vm.export_name(disk.generation)
    closed = tuple(other for other in proof.closed if other != name)
    return replace(proof, name=name, address=address, tls=tls, closed=closed, opened_ns=disk.opened_ns, volumes=sizes)


def _write(vm: Vm, export: Export) -> Write | None:
    """Return a step that writes the record, unless the stored one differs only in its timestamps."""
    return None if vm.export is not None and _substance(vm.export) == _substance(export) else Write(export)


def _substance(export: Export) -> tuple[object, ...]:
    where = export.name, export.address, export.tls, export.moving, export.volumes, export.awaits_backup
    return (export.uuid, export.generation, *where, export.volume_problem, export.problem, export.disk_removed)
