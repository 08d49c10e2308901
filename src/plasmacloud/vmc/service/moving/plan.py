"""The decisions of a move between pools, as pure functions of the records.

A move copies the disk to a *staging VM*: a stopped VM in the target pool, with the same UUID under another name. Once
the pool has created and replicated that copy, one transaction exchanges the disks of the two VMs and deletes the
staging VM, which takes the old disk with it. Pools see only an import, two renames and a deletion.

Until that transaction, the VM's own records are untouched, so an interruption needs no repair. The staging VM records a
`fingerprint` of the disk that was copied, and the transaction requires that it still matches.
"""

import hashlib
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Txn, create_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import qualify, short_name
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.inventory import Inventory, View, Vm
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS, AnyRecord, Owner, Phase, VmSpec
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, decode_snapshots, is_rollback_pending
from plasmacloud.vmc.model.storage_records import DEFAULT_REPLICAS, ROOT, Copies, Export
from plasmacloud.vmc.model.transactions import unchanged
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.errors import check_writable
from plasmacloud.vmc.storage.shared.disks.placement import Placement

_STORAGE_FIELDS: Final = ("uuid", "created_ns", "pool", "image", "disk_bytes", "disk_class", "replicas", "volumes")
_NAME_PREFIX_CHARACTERS: Final = 15
"""With this much of the VM's name, that of the staging VM fits beside the longest project name."""


class IdleDisk(NamedTuple):
    """The records of a stopped VM whose volumes all exist, and whose last guest has been fenced."""

    spec: VmSpec
    owner: Owner
    export: Export
    copies: Copies

    @property
    def sizes(self) -> dict[str, int]:
        others = {each.name: self.copies.volumes[each.name] for each in self.spec.volumes if not each.deleted}
        return {ROOT: self.copies.size_bytes, **others}

    def fingerprint(self, store_id: int) -> str:
        """Return a digest that changes with each start, rollback or change of volumes.

        It ends with the store's cluster ID, because a restored store may have forgotten any of those.
        """
        spec = self.spec
        requests = spec.disk, spec.created_ns, spec.last_rollback, spec.volumes, spec.replicas
        state = store_id, requests, self.owner.generation, self.copies.contents
        digest = hashlib.sha256(msgspec.json.encode(state, order="sorted")).hexdigest()[:32]
        return f"{digest}@{store_id:x}"


def idle_disk(placement: Placement, vm: Vm) -> IdleDisk | None:
    """Return the records of a VM's disk, or None while a guest or the pool may still change it."""
    spec, owner, export, copies = vm.spec, vm.owner, vm.current_export, placement.copies_of(vm.name)
    if spec is None or owner is None or export is None or copies is None or owner.host or export.name:
        return None
    if copies.awaited or copies.forced or copies.recovered or copies.restoring:
        return None
    wanted = {ROOT: spec.disk_bytes} | {each.name: each.size_bytes for each in spec.volumes if not each.deleted}
    sizes = {ROOT: copies.size_bytes, **copies.volumes}
    is_complete = sizes.keys() == wanted.keys() and all(sizes[name] >= max(1, wanted[name]) for name in wanted)
    if not is_complete or is_rollback_pending(spec.rollback, copies.restored):
        return None
    return IdleDisk(spec, owner, export, copies)


def check_movable(view: View, placement: Placement, vm: Vm, pool: str) -> None:
    """Raise `VmError` unless the VM may move to ``pool``. ``view`` must include the VM's snapshots."""
    assert vm.spec is not None
    name, inventory = vm.name, placement.inventory
    check_writable(vm.spec)
    if vm.spec.running or vm.illegible or (vm.owner is not None and vm.owner.phase is not Phase.STOPPED):
        raise vms.VmRuns(f"{name} is not stopped, so it has not been moved", hint=f"stop it: `plasma vm stop {name}`")
    snapshots = decode_snapshots(kv for key, kv in view.items() if key.startswith(snapshot_prefix(vm.spec)))
    if kept := ", ".join(snapshot.name for snapshot in snapshots if not snapshot.deleted):
        hint = f"delete them with `plasma vm snapshot delete {name} NAME --purge`; to keep one, clone it first"
        raise vms.VmError(f"{name} has snapshots, which cannot move to another pool: {kept}", hint=hint)
    if (copies := placement.copies_of(name)) is not None and copies.diverged:
        raise vms.VmError(f"{name} has a diverged replica, which a move would delete", hint=f"plasma vm show {name}")
    if copies is not None and ARRIVALS in copies.volumes:
        raise vms.VmError(f"{name} {STILL_RESTORING}", hint=f"see `plasma vm show {name}`")
    unsupported = inventory.pools[pool].unsupported if pool in inventory.pools else ()
    if vm.spec.site is not None and any(it.pool == pool and it.backend for it in placement.places.servers.values()):
        hint = f"first run `plasma site replicate {name} --stop`, and mirror that pool with rbd-mirror"
        raise vms.VmError(f"{name} cannot be replicated in the Ceph pool {pool!r}", hint=hint)
    for feature, is_used, remedy in (
        ("replicas", vm.spec.replicas, f"plasma vm set {name} --replicas 0"),
        ("disk-class", vm.spec.drive_classes, f"plasma vm disk move {name} DISK --class any"),
    ):
        if is_used and feature in unsupported:
            raise vms.VmError(f"the pool {pool!r} does not support `{feature}`", hint=f"first run `{remedy}`")


def needed_replicas(placement: Placement, source: IdleDisk, pool: str) -> int:
    """Return how many replicas the copy needs, so that a move during an outage of the pool costs no redundancy."""
    record = placement.inventory.pools.get(pool)
    if record is not None and "replicas" in record.unsupported:
        return 1
    wanted = source.spec.replicas or (record.replicas if record else DEFAULT_REPLICAS)
    return wanted if source.copies.backend else min(wanted, len(source.copies.complete))


def check_servers(placement: Placement, source: IdleDisk, pool: str) -> None:
    """Raise `VmError` unless the pool has a machine for each of the `needed_replicas`."""
    online = len({placement.machines[name] for name in placement.places.active(pool)})
    if online < (needed := needed_replicas(placement, source, pool)):
        raise vms.VmError(
            f"the pool {pool!r} has servers on {online} of the {needed} machines that {source.spec.name} needs",
            hint="start its other servers, or lower the number of replicas of the VM or of the pool",
        )


def snapshot_prefix(spec: VmSpec) -> str:
    return f"{SNAPSHOTS}{spec.uuid}/"


def disks_only(spec: VmSpec, token: str) -> VmSpec:
    """Return a stopped VM with only the storage settings of ``spec``. The random ``token`` makes its name unique."""
    name = qualify(f"{short_name(spec.name)[:_NAME_PREFIX_CHARACTERS]}-move-{token}", spec.project)
    return VmSpec(name=name, running=False, **{field: getattr(spec, field) for field in _STORAGE_FIELDS})


def staging_spec(source: IdleDisk, pool: str, token: str, fingerprint: str) -> VmSpec:
    """Return a staging VM with blank volumes of the source's sizes."""
    spec, sizes = disks_only(source.spec, token), source.sizes
    volumes = tuple(replace(each, image="", size_bytes=sizes[each.name]) for each in spec.volumes if not each.deleted)
    return replace(spec, staging=fingerprint, pool=pool, image=BLANK, disk_bytes=sizes[ROOT], volumes=volumes)


def staging_specs(inventory: Inventory, uuid: str | None = None) -> list[VmSpec]:
    """Return the staging VMs of unfinished moves: those of one VM, or by default all."""
    specs = (vm.spec for vm in inventory.vms.values() if vm.spec is not None)
    return [spec for spec in specs if spec.staging and not spec.deleted and uuid in (None, spec.uuid)]


def original_of(inventory: Inventory, staging: VmSpec) -> str:
    """Return the name of the VM that is being moved or, if that has been deleted, of the staging VM."""
    specs = (vm.spec for vm in inventory.vms.values() if vm.spec is not None)
    return next((spec.name for spec in specs if spec.uuid == staging.uuid and not spec.staging), staging.name)


def describe_disk(placement: Placement, vm: Vm) -> str:
    """Describe what the pool is doing with the disk of a stopped VM."""
    copies = placement.copies_of(vm.name)
    return vm.pool_says or ("not created yet" if copies is None else placement.places.say(copies))


def finished_copy(placement: Placement, staging: Vm) -> IdleDisk | None:
    """Return the staging VM's disk once it is on as many servers as the pool can provide."""
    if staging.owner is not None:  # After a restore of the store, the pool may know a higher generation.
        staging = replace(staging, owner=replace(staging.owner, generation=staging.highest_generation))
    disk = idle_disk(placement, staging)
    if disk is None or disk.copies.joining or placement.is_short(disk.copies):
        return None
    return disk if placement.places.sources(disk.copies) else None


def has_been_used(staging: Vm) -> bool:
    """Return whether the pool knows of an `exchange` that a restored store has forgotten."""
    return staging.highest_generation > 1


def predates_restore(staging: VmSpec, store_id: int) -> bool:
    """Return whether the store was restored after the copy was made, so that `has_been_used` may be outdated."""
    return staging.staging.partition("@")[2] not in ("", f"{store_id:x}")


def exchange(view: View, source: IdleDisk, copy: IdleDisk) -> Txn:
    """Return the transaction that gives the VM the copy, and deletes the staging VM with the old disk.

    Both disks get a new generation, which the pool records with the data. It marks the copy as the VM's real disk.
    """
    generation = max(source.owner.generation, copy.owner.generation) + 1
    writes: dict[str, AnyRecord] = {}
    for vm, disk in ((source, copy), (copy, source)):
        name, original = vm.spec.name, disk.spec.original_name or disk.spec.name
        spec = replace(vm.spec.in_pool(disk.spec.pool), original_name=original, rollback="", deleted=vm is copy)
        writes[VMS + name] = replace(spec, local_disk=False)  # Like a migration, a move ends that request.
        writes[OWNERS + name] = replace(vm.owner, generation=generation)
        writes[EXPORTS + name] = disk.export
        writes[COPIES + spec.disk] = replace(disk.copies, vm=name, original_name=original)
    newest = max(kv.mod_revision for kv in view.values())
    no_new_snapshot = create_revision(snapshot_prefix(source.spec), prefix=True) < newest + 1
    puts = (put(key, rewrite(view.get(key), record)) for key, record in writes.items())
    return Txn().when(*unchanged(view, *writes), no_new_snapshot).then(*puts)
