"""Decides what a storage server does next about one snapshot. This is a pure function.

Every server with a replica of the disk keeps the snapshot, and so does a server that has to create a clone's disk from
it. Files are removed only if the record says that the snapshot is deleted, or if every replica has it elsewhere.
An outdated replica keeps the snapshot too: it may rejoin or be promoted, and until then the disk lacks a copy.
"""

from collections.abc import Collection, Iterable

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import Snapshot, is_rollback_pending, parse_snapshot_image, rollback_snapshot
from plasmacloud.vmc.model.storage_records import Copies


class Uses(msgspec.Struct, frozen=True, kw_only=True):
    """What the other records say about a snapshot."""

    copies: Copies | None = None  # of its disk
    vm_exists: bool = True
    rollback: bool = False  # a rollback to it is not finished
    cloners: frozenset[str] = frozenset()  # the primaries of clones that still need it; "" for one without a primary


class Commit(msgspec.Struct, frozen=True):
    """Replace the record if it is unchanged, or with None, delete it."""

    snapshot: Snapshot | None


class Fetch(msgspec.Struct, frozen=True):
    """Copy the snapshot from a holder."""


class Remove(msgspec.Struct, frozen=True):
    """Delete this server's files."""


Step = Commit | Fetch | Remove


def find_uses(snapshots: Iterable[Snapshot], specs: Collection[VmSpec], disks: Iterable[Copies]) -> dict[str, Uses]:
    """Return the uses of each snapshot, by ID."""
    copies_of, spec_of = {copies.disk: copies for copies in disks}, {spec.disk: spec for spec in specs}
    cloners: dict[str, set[str]] = {}
    for clone in specs:
        copies = copies_of.get(clone.disk)
        made = () if copies is None else (*copies.volumes, *([""] if copies.size_bytes else []))
        images = {"": clone.image} | {volume.name: volume.image for volume in clone.volumes if not volume.deleted}
        for volume, image in images.items():
            if not clone.deleted and volume not in made and (source := parse_snapshot_image(image)):
                cloners.setdefault(source[0], set()).add("" if copies is None else copies.server)
    uses = {}
    for snapshot in snapshots:
        spec, copies = spec_of.get(snapshot.disk), copies_of.get(snapshot.disk)
        rollbacks = [copies.restoring] if copies is not None and not copies.deleted else []
        if spec and not spec.deleted and is_rollback_pending(spec.rollback, copies.restored if copies else ""):
            rollbacks.append(spec.rollback)
        uses[snapshot.id] = Uses(
            copies=copies,
            # A VM whose record cannot be decoded, or that is being renamed, still has its disk.
            vm_exists=not copies.deleted if copies is not None else spec is not None and not spec.deleted,
            rollback=snapshot.id in map(rollback_snapshot, rollbacks),
            cloners=frozenset(cloners.get(snapshot.id, ())),
        )
    return uses


def next_step(
    snapshot: Snapshot, uses: Uses, server: str, volumes: frozenset[str] | None, alive: Collection[str]
) -> Step | None:
    """Return the next step of a server that is not writing or sending the snapshot.

    ``volumes`` names its files, and is None if it has none. ``alive`` names the pool's live servers.
    """
    copies = uses.copies
    if not snapshot.deleted and not uses.vm_exists:
        return Commit(replace(snapshot, deleted=True))
    if not snapshot.deleted and not snapshot.sizes:
        is_primary = copies is not None and copies.server == server
        abandoned = snapshot.taker == server or (is_primary and snapshot.taker not in alive)
        return Commit(replace(snapshot, deleted=True)) if abandoned else None
    if snapshot.deleted and not (snapshot.sizes and (uses.rollback or uses.cloners)):
        return Remove() if volumes is not None else _forget(snapshot, copies, server, alive)
    replicas = () if copies is None or copies.deleted else (*copies.complete, *filter(None, [copies.joining]))
    if snapshot.is_upload:
        replicas = replicas[:1]  # The secondaries get a backup's data through the primary's writes.
    elif snapshot.single_use:
        replicas = ()
    wanted = server in uses.cloners or (server in replicas and (uses.rollback or not snapshot.deleted))
    if volumes is not None and volumes >= snapshot.sizes.keys():
        has_replica = server in replicas or (copies is not None and server in copies.holders)
        if not wanted and not has_replica and replicas and set(replicas) <= set(snapshot.holders):
            return Remove()
        return _commit(snapshot, _with(snapshot.servers, server), _with(snapshot.holders, server))
    if wanted:
        return _commit(snapshot, _with(snapshot.servers, server), _without(snapshot.holders, server)) or Fetch()
    servers = snapshot.servers if volumes is not None else _without(snapshot.servers, server)
    return _commit(snapshot, servers, _without(snapshot.holders, server))


def is_uncopied(snapshot: Snapshot, uses: Uses, alive: Collection[str]) -> bool:
    """Return whether a live replica of the disk has yet to get the snapshot."""
    if uses.copies is None or snapshot.deleted or snapshot.is_upload or snapshot.single_use:
        return False
    return any(name in alive and name not in snapshot.holders for name in (*uses.copies.complete, uses.copies.joining))


def _forget(snapshot: Snapshot, copies: Copies | None, server: str, alive: Collection[str]) -> Commit | None:
    """Leave the record of a deleted snapshot, and delete the record once it waits for no other server.

    An offline server counts while it has a replica of a disk that still exists. Otherwise it removes the snapshot
    together with its old replica, if it ever returns.
    """
    others = _without(snapshot.servers, server)
    replicas = () if copies is None or copies.deleted else copies.holders
    if not any(name in alive or name in replicas for name in others):
        return Commit(None)
    return _commit(snapshot, others, _without(snapshot.holders, server))


def _commit(snapshot: Snapshot, servers: tuple[str, ...], holders: tuple[str, ...]) -> Commit | None:
    changed = replace(snapshot, servers=servers, holders=holders)
    return None if changed == snapshot else Commit(changed)


def _with(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    return names if name in names else (*names, name)


def _without(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    return tuple(each for each in names if each != name)
