"""What a pool has to do next for a VM: a pure function of the VM's records and of what the pool has of its disk.

Two rules make the record `Export` a fence proof. They hold because of the order of the steps, each of which is finished
before the next one is asked for:

1. The record of a generation is written only when no export of another one is open.
2. No export is opened for a generation lower than one that was seen before. A new generation is noted on the disk
   before anything is done for it, so this also holds after a restart with an old view of the store.

A store that was restored from an old snapshot asks for a generation that was overtaken. It is told of the one that was
noted here, and the controller goes on above that.

An export belongs to a generation for as long as the owner's record names a host: such a host may have the VM.
"""

import msgspec

from plasmacloud.vmc.model.records import Copies, Export, Owner, VmSpec, disk_name, export_name


class Vm(msgspec.Struct, frozen=True, kw_only=True):
    """The records of a VM that the pool looks at."""

    name: str
    spec: VmSpec | None = None
    owner: Owner | None = None
    export: Export | None = None
    copies: Copies | None = None

    @property
    def uuid(self) -> str:
        """Of the owner; of one that is deleted, as its disk says. Empty: there is neither."""
        named = self.owner or self.copies
        return "" if named is None else named.uuid

    @property
    def disk(self) -> str | None:
        """Name of its disk; None: there is none."""
        return disk_name(self.name, self.uuid) if self.uuid else None


class DiskState(msgspec.Struct, frozen=True, kw_only=True):
    """What the pool has of a VM's disk."""

    exists: bool = False
    generation: int = 0
    """The highest one seen, as noted beside the disk."""
    open: frozenset[int] = frozenset()
    """Generations that have an export."""
    lost_generation: int = 0
    """Had the disk when this machine lost its power: its guest believes in writes that may be gone."""
    opened_ns: int = 0
    closed: int = 0
    """The generation whose export was closed last."""
    closed_ns: int = 0
    progress: str = ""
    """The disk is being made: how far that is, in words."""
    problem: str = ""
    """A step has failed, and it is too early to try it again."""
    problem_of: int = 0
    """The generation it was for. Another one is tried at once."""


class Note(msgspec.Struct, frozen=True):
    """Write down durably that this generation was seen."""

    generation: int


class Close(msgspec.Struct, frozen=True):
    """Close the exports of these generations; done only when it is certain that they are gone.

    ``rest``: no other follows, so the disk's file is given free, too.
    """

    generations: frozenset[int]
    rest: bool = False


class Make(msgspec.Struct, frozen=True):
    """Begin to make the disk from its image."""

    image: str
    size_bytes: int


class Open(msgspec.Struct, frozen=True):
    """Open the export of this generation."""

    generation: int


class Write(msgspec.Struct, frozen=True):
    """Write the record."""

    export: Export


class Remove(msgspec.Struct, frozen=True):
    """Delete the disk and its notes."""


Step = Note | Close | Make | Open | Write | Remove


def next_step(
    vm: Vm, disk: DiskState, *, pool: str, address: str, tls: bool = False, moving: bool = False
) -> Step | None:
    """The next step, or None when there is nothing to do. ``pool``, ``address``, ``tls``: of the server that asks."""
    owner = vm.owner
    if owner is None or owner.generation < 1:
        return None  # nobody may have it yet
    if owner.generation < disk.generation:
        return _overtaken(vm, owner, disk, address, tls=tls)
    spec = vm.spec if vm.spec is not None and vm.spec.uuid == owner.uuid else None
    if not disk.exists and (spec is None or spec.pool != pool):
        return None
    wanted = frozenset({owner.generation} if owner.host else ())
    if disk.problem and disk.problem_of == owner.generation:
        certain = owner.generation == disk.generation and not disk.open - wanted
        return _write(vm, _export(vm, owner, disk, problem=disk.problem) if certain else _news(owner, disk.problem))
    if not wanted and spec is not None and spec.deleted:
        return _remove(vm, owner, disk)
    if owner.generation > disk.generation:
        return Note(owner.generation)
    if wanted and owner.generation == disk.lost_generation:
        return Note(owner.generation + 1)  # as after a restored store, the controller goes on above that
    if disk.open - wanted:
        return Close(disk.open - wanted, rest=not wanted)
    if not wanted:
        return _write(vm, _export(vm, owner, disk))
    if disk.progress:
        return _write(vm, _news(owner, disk.progress))
    if not disk.exists:
        assert spec is not None
        return Make(spec.image, spec.disk_bytes)
    if not disk.open:
        return Open(owner.generation)
    name = export_name(vm.name, owner.uuid, owner.generation)
    export = _export(vm, owner, disk, name=name, address=address, tls=tls, opened_ns=disk.opened_ns)
    return _write(vm, msgspec.structs.replace(export, moving=moving))


def _overtaken(vm: Vm, owner: Owner, disk: DiskState, address: str, *, tls: bool) -> Step | None:
    """The record of the noted generation, as it was or would have been: the view may only be a little late."""
    if disk.open - {disk.generation}:
        return None  # the first rule: it is on its way
    latest = msgspec.structs.replace(owner, generation=disk.generation)
    if not disk.open:
        lost = owner.generation == disk.lost_generation
        return _write(vm, msgspec.structs.replace(_export(vm, latest, disk), writes_lost=lost))
    name = export_name(vm.name, owner.uuid, disk.generation)
    return _write(vm, _export(vm, latest, disk, name=name, address=address, tls=tls, opened_ns=disk.opened_ns))


def _remove(vm: Vm, owner: Owner, disk: DiskState) -> Step | None:
    if disk.open:
        return Close(disk.open, rest=True)
    if disk.exists or disk.generation or disk.progress:
        return Remove()
    return _write(vm, Export(uuid=owner.uuid, generation=owner.generation, name="", disk_removed=True))


def _news(owner: Owner, text: str) -> Export:
    """For people. Of generation 0, because it proves nothing."""
    return Export(uuid=owner.uuid, generation=0, name="", problem=text)


def _export(
    vm: Vm,
    owner: Owner,
    disk: DiskState,
    *,
    name: str = "",
    address: str = "",
    tls: bool = False,
    opened_ns: int = 0,
    problem: str = "",
) -> Export:
    closed = (export_name(vm.name, owner.uuid, disk.closed),) if disk.closed else ()
    return Export(
        uuid=owner.uuid,
        generation=owner.generation,
        name=name,
        address=address,
        tls=tls,
        closed=tuple(other for other in closed if other != name),
        closed_ns=disk.closed_ns,
        opened_ns=opened_ns,
        problem=problem,
    )


def _write(vm: Vm, export: Export) -> Write | None:
    """Nothing, when the store says the same already. Times do not count: they are those of the first time."""
    return None if vm.export is not None and _substance(vm.export) == _substance(export) else Write(export)


def _substance(export: Export) -> tuple[object, ...]:
    where = export.name, export.address, export.tls, export.moving
    return (export.uuid, export.generation, *where, export.problem, export.disk_removed)
