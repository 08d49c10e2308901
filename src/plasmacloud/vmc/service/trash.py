"""Lists the deleted VMs and disks, restores them, and purges them. `vmc.model.trash` explains how they are kept.

All functions raise `VmError` if they refuse. The caller authorizes a request by the entry's `TrashEntry.vm`.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.waiting import Polling
from plasmacloud.client import KeyValue, Txn, delete, mod_revision, put
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.common.network_model.addresses import back_off
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.control.permissions import unless_denied
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS
from plasmacloud.vmc.controller import trash_expiry
from plasmacloud.vmc.model import quotas, records
from plasmacloud.vmc.model.associations import begin_associations
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.ec2_records import restoring_ec2_records
from plasmacloud.vmc.model.guest_copies import with_own_addresses
from plasmacloud.vmc.model.guest_network import address_conflicts
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.network_names import network_of
from plasmacloud.vmc.model.origins import is_same_vm
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.renaming import move_records, prefixes_of
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.site_roles import from_backup
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, snapshot_image
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.model.store_identity import read_store_id
from plasmacloud.vmc.model.trash import KEEP_NS, TRASH, TrashedVm, deleted_disk, is_trashed
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.projects.allocation import Allocator, in_turn
from plasmacloud.vmc.service.snapshots.copies import attached_to
from plasmacloud.vmc.service.vms.checks import admit, allocate_address
from plasmacloud.vmc.service.vms.live_inventory import read_records
from plasmacloud.vmc.service.vms.memberships import create_missing_groups, join_groups, reassociate, refuse_vacated_name
from plasmacloud.vmc.service.vms.network_checks import check_joined_networks
from plasmacloud.vmc.service.vms.reads import read_networks
from plasmacloud.vmc.service.vms.writes import ATTEMPTS, join_transactions
from plasmacloud.vmc.tasks.goals import record_vm_request

if TYPE_CHECKING:
    from plasmacloud.client import Client

_REMOVAL_S: Final = 15.0
_POLL_S: Final = 0.2

Say = Callable[[str], None]


class NotInTrash(vms.VmError):
    """The trash has no such entry."""

    exit_code = ExitCode.FAILED

    def __init__(self, what: str) -> None:
        super().__init__(f"the trash has no entry {what!r}", hint="see `plasma trash list`")


class TrashEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted VM, or the deleted ``disk`` of a VM. It is purged before it expires if space runs out.

    ``expires_ns`` is null for a VM that was deleted before the store was restored, which stays until it is purged.
    """

    id: str
    kind: Literal["vm", "disk"]
    vm: str
    uuid: str
    disk: str | None = None
    pool: str
    disks: dict[str, int]
    """The size of each disk in bytes, or 0 if it was never created."""
    deleted_ns: int
    expires_ns: int | None

    @property
    def label(self) -> str:
        return f"{self.vm}/{self.disk}" if self.disk else self.vm


class Found(NamedTuple):
    """An entry with its record. A disk whose VM is in the trash too has that as its ``parent``."""

    entry: TrashEntry
    stored: KeyValue
    parent: "Found | None" = None


class RestoredEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The VM, or the ``disk`` of a VM, that has left the trash."""

    vm: str
    uuid: str
    disk: str | None = None
    warnings: list[str] = []


async def read_trash(client: "Client", *, with_deleted_projects: bool = False) -> list[Found]:
    """Return the entries, oldest first. Those of deleted projects are only for the cluster's administrators."""
    view = await read_records(client, TRASH, SNAPSHOTS, records.VMS, records.COPIES)
    projects: View | None = None
    if not with_deleted_projects:
        with unless_denied():
            projects = await read_prefixes(client, PROJECTS)
    return entries_in(view, projects, await read_store_id(client))


def entries_in(view: View, projects: View | None, store_id: int) -> list[Found]:
    """Return the entries of a view. A project that has taken the name of a deleted one does not get its entries."""
    if not any(key.startswith(TRASH) or (key.startswith(SNAPSHOTS) and b"~" in kv.value) for key, kv in view.items()):
        return []
    inventory = InventoryReader(with_trash=True).read(view)
    specs = {vm.spec.disk: vm.spec for vm in inventory.vms.values() if vm.spec and not vm.spec.deleted}
    trashed: dict[str, Found] = {}
    for stored in (kv for key, kv in view.items() if key.startswith(TRASH)):
        saved = decode_or_none(stored, TrashedVm)
        if saved and (spec := specs.get(saved.spec.disk)) and spec.starts == saved.spec.starts:
            owner = None if projects is None else projects.get(PROJECTS + saved.spec.project)
            is_own = owner is not None and owner.create_revision <= stored.create_revision
            if is_own or projects is None or saved.spec.project == DEFAULT_PROJECT:
                copies = inventory.replicas.copies.get(spec.disk)
                trashed[spec.disk] = Found(_of_vm(saved, spec, copies, store_id), stored)
    found = list(trashed.values())
    for stored in (kv for key, kv in view.items() if key.startswith(SNAPSHOTS) and b"~" in kv.value):
        snapshot = decode_or_none(stored, Snapshot)
        if snapshot and not snapshot.deleted and deleted_disk(snapshot.name) and snapshot.sizes:
            spec, parent = specs.get(snapshot.disk), trashed.get(snapshot.disk)
            if spec is not None and not is_trashed(spec.name):
                found.append(Found(_of_disk(snapshot, spec.name), stored))
            elif parent is not None:
                found.append(Found(_of_disk(snapshot, parent.entry.vm), stored, parent))
    return sorted(found, key=lambda it: it.entry.deleted_ns)


def _of_vm(saved: TrashedVm, current: VmSpec, copies: Copies | None, store_id: int) -> TrashEntry:
    sizes, spec = copies.sizes if copies else {}, _with_discarded(current, saved)
    return TrashEntry(
        id=saved.id,
        kind="vm",
        vm=saved.spec.name,
        uuid=spec.uuid,
        pool=spec.pool,
        disks={name or ROOT_DISK: sizes.get(name, 0) for name in ("", *disks_of(spec))},
        deleted_ns=saved.deleted_ns,
        expires_ns=saved.deleted_ns + KEEP_NS if saved.store_id == store_id else None,
    )


def _of_disk(snapshot: Snapshot, vm: str) -> TrashEntry:
    disk = deleted_disk(snapshot.name)
    return TrashEntry(
        id=snapshot.id,
        kind="disk",
        vm=vm,
        uuid=snapshot.uuid,
        disk=disk,
        pool=snapshot.pool,
        disks={disk: snapshot.sizes.get(disk, 0)},
        deleted_ns=snapshot.created_ns,
        expires_ns=snapshot.created_ns + KEEP_NS,
    )


def _with_discarded(current: VmSpec, saved: TrashedVm) -> VmSpec:
    own = {volume.name for volume in current.volumes}
    return replace(current, volumes=(*current.volumes, *(it for it in saved.discarded if it.name not in own)))


async def purge(client: "Client", found: Found) -> None:
    """Permanently delete an entry. The pool frees its space in the background."""
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        if await trash_expiry.purge(client, await _reread(client, found)):
            return
    raise vms.Busy(f"the purge of {found.entry.label} kept conflicting with concurrent changes", hint="try again")


async def _reread(client: "Client", found: Found) -> KeyValue:
    stored = (await client.get(found.stored.key)).first
    record = decode_or_none(stored, dict) or {}
    if stored is None or record.get("id") != found.entry.id or record.get("deleted"):
        raise NotInTrash(found.entry.label)
    return stored


async def restore(client: "Client", found: Found, name: str = "") -> RestoredEntry:
    """Bring back a stopped VM or a detached disk, under its former name or as ``name``. A disk brings its VM back."""
    entry, warnings = found.entry, list[str]()
    if entry.disk is None:
        await _restore_vm(client, found, name := qualify(name, project_of(entry.vm)) or entry.vm, warnings.append)
        return RestoredEntry(vm=name, uuid=entry.uuid, warnings=warnings)
    if found.parent is not None:
        await _restore_vm(client, found.parent, entry.vm, warnings.append)
        warnings.append(f"{entry.vm} was in the trash too, and has been restored")
    await _restore_disk(client, found, name or entry.disk, warnings.append)
    return RestoredEntry(vm=entry.vm, uuid=entry.uuid, disk=name or entry.disk, warnings=warnings)


async def _restore_disk(client: "Client", found: Found, name: str, say: Say) -> None:
    """Create a disk from the snapshot. The pool keeps the deleted snapshot's files until every replica has the disk."""
    entry = found.entry
    assert entry.disk is not None
    async for _ in Polling(_REMOVAL_S, _POLL_S):  # The pool may still be removing the deleted volume.
        stored = await _reread(client, found)
        snapshot = msgspec.json.decode(stored.value, type=Snapshot)
        spec = decode_or_none((await client.get(records.VMS + entry.vm)).first, VmSpec)
        copies = decode_or_none((await client.get(records.COPIES + snapshot.disk)).first, Copies)
        is_removed = spec is None or name in disks_of(spec) or copies is None or name not in copies.volumes
        if is_removed and set(snapshot.holders) >= set(copies.complete if copies else ()):
            break  # The record then stays as it is.
    if not snapshot.holders:
        raise vms.VmError(f"no storage server has the data of {entry.label}", hint="see `plasma pool list`")
    volume = decode_or_none(snapshot.description.encode(), Volume) or Volume(name=name)
    disk = WantedDisk(
        size_bytes=entry.disks[entry.disk],
        image=snapshot_image(snapshot.id, entry.disk),
        attached=False,
        drive_class=volume.drive_class or None,
    )

    def added(spec: VmSpec) -> Configuration:
        if spec.disk != snapshot.disk:
            raise NotInTrash(entry.label)
        if name in disks_of(spec):
            raise vms.NameTaken(f"{spec.name} has another disk {name!r}", hint="choose another name with --as")
        return Configuration(disks={**disks_of(spec), name: disk})

    used = Txn().when(mod_revision(stored.key) == stored.mod_revision)
    used = used.then(put(stored.key, rewrite(stored, replace(snapshot, deleted=True))))
    await vms.change(client, entry.vm, configuration=added, warn=say, also=lambda _: used)


async def _restore_vm(client: "Client", found: Found, name: str, say: Say) -> None:
    if project_of(vms.check_name(name)) != project_of(found.entry.vm):
        raise vms.BadName(f"{name} is a name in another project", hint="a VM cannot change its project")
    async with in_turn(client):
        for attempt in range(ATTEMPTS):
            await back_off(attempt)
            stored, warnings = await _reread(client, found), list[str]()
            saved = msgspec.json.decode(stored.value, type=TrashedVm)
            spec, txn = await _plan(client, saved, name, warnings.append)
            txn = txn.when(mod_revision(stored.key) == stored.mod_revision).then(delete(stored.key))
            if (await client.txn(txn)).succeeded:
                break
        else:
            raise vms.Busy(f"the restore of {name} kept conflicting with concurrent changes", hint="try again")
    for warning in warnings:
        say(warning)
    await record_vm_request(client, "create", spec, "restored from the trash")
    for reference in saved.associations:
        if reference.kind == "floating" and reference.name in saved.floating:
            await reassociate(client, spec, reference, saved.floating[reference.name], say)


async def _plan(client: "Client", saved: TrashedVm, name: str, say: Say) -> tuple[VmSpec, Txn]:
    """Return the restored spec, and the transaction that admits it to its project and its networks."""
    now = await vms.read_allocator(client, saved.spec.project)
    if (located := await trash_expiry.find_trashed(client, saved)) is None or located[1].starts != saved.spec.starts:
        raise NotInTrash(saved.spec.name)
    record, current = located
    view = {**await read_prefixes(client, *prefixes_of(current)), records.VMS + current.name: record}
    copies = decode_or_none(view.get(records.COPIES + current.disk), Copies)
    _refuse_conflicts(now, current, name)
    if name != saved.spec.name:
        await refuse_vacated_name(client, name, saved.groups)
    spec = replace(_with_settings(_with_discarded(current, saved), saved.spec, say), name=name)
    if (nic := parse_nic(spec.segment)) and nic.network not in (await read_networks(client)).confirmed.network:
        say(f"the network {nic.network} has been deleted, so {name} has none; see `plasma vm set --network`")
        spec, nic, saved = replace(spec, segment="", health_check=""), None, replace(saved, groups={})
    if any(address_conflicts(spec, (vm.spec for vm in now.inventory.vms.values() if vm.spec))):
        spec = with_own_addresses(spec, say)
    _check_limits(now, current, spec, copies)
    await create_missing_groups(client, saved.groups)
    address = nic.address if nic else spec.static_address
    segment, allocation = await allocate_address(client, name, network_of(spec.segment), address)
    spec = replace(spec, segment=segment)
    if nic and (given := parse_nic(segment)) and given.address != nic.address:
        say(f"the address {nic.address} is in use, so {name} gets {given.address}")
    await admit(client, now, None, spec, say, exempt=True)  # Its volumes no longer need their images.
    if name == current.name:
        txn = Txn().when(mod_revision(record.key) == record.mod_revision).then(put(record.key, rewrite(record, spec)))
    else:
        spec, txn = move_records(view, replace(spec, name=current.name), copies, name)
    nics = await check_joined_networks(client, None, spec, say, is_typed=False)
    txn = join_transactions(txn, allocation, nics, now.transaction(spec), begin_associations(spec))
    if saved.groups:
        txn = join_transactions(txn, join_groups(await read_networks(client), spec, saved.groups))
    return spec, txn.then(*await restoring_ec2_records(client, spec, saved.ec2))


def _refuse_conflicts(now: Allocator, current: VmSpec, name: str) -> None:
    for vm in now.inventory.vms.values():
        if vm.name != current.name and vm.spec and not vm.spec.staging and is_same_vm(vm.spec.uuid, current.uuid):
            twin = vm.name if vm.spec.project == now.project else "a VM of another project"
            raise vms.NameTaken(f"{twin} is a copy of the deleted VM, with its identity", hint="delete that copy first")
    if name != current.name and name in now.inventory.vms:
        raise vms.NameTaken(f"another VM is named {name!r}", hint="choose another name with --as")


def _with_settings(current: VmSpec, before: VmSpec, say: Say) -> VmSpec:
    """Return the former settings with the present state of the disk. A replicated VM is fenced, as after a restore."""
    site = from_backup(before.site, resume=False)
    if site is not None and before.site is not None:
        site = replace(site, has_run=before.site.has_run)
        say(
            f"{before.name} was replicated, and the other site may run it or have newer data; "
            "`plasma site promote` continues with this copy, and `plasma site demote` with the other"
        )
    return replace(
        before,
        **{field: getattr(current, field) for field in ("volumes", "disk_bytes", "rollback", "last_rollback")},
        original_name=current.original_name,
        devices=attached_to(before.devices, {volume.name for volume in current.volumes if not volume.deleted}),
        site=site,
        force=False,
        paused=False,
    )


def _check_limits(now: Allocator, current: VmSpec, spec: VmSpec, copies: Copies | None) -> None:
    for refusal in quotas.allowance_refusals(None, spec, now.limits):
        raise vms.NotAllowedInProject(refusal.problem, hint=refusal.hint)
    sizes = copies.sizes if copies else {}
    volumes = tuple(replace(it, size_bytes=sizes.get(it.name, it.size_bytes)) for it in spec.volumes)
    sized = replace(spec, disk_bytes=sizes.get("") or spec.disk_bytes, volumes=volumes)
    for refusal in now.quota_refusals([replace(current, deleted=True), sized]):
        raise vms.QuotaExceeded(refusal.problem, hint=refusal.hint)
