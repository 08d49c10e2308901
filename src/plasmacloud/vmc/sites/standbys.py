"""Keeps the spec of a standby in line with its source's definition.

Volumes are added and grown before a round, and attached or deleted only after its commit. A promotion applies the
definition in the journal once more, so the VM starts with the settings that belong to its data.
"""

import contextlib
import hashlib
import secrets
import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.client.ops import Compare
from plasmacloud.common.network_model.changes import change as change_topology
from plasmacloud.common.network_model.nics import is_on_ovn, parse_nic
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import qualify
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.invariant_alerts import refuse
from plasmacloud.vmc.model.invariants import Grounds, judge
from plasmacloud.vmc.model.lifecycle import has_powered_off
from plasmacloud.vmc.model.network_names import network_of, stored
from plasmacloud.vmc.model.records import COPIES, NO_IMAGE, OWNERS, SEEDS, VMS, Owner, VmSpec, Volume, encode_record
from plasmacloud.vmc.model.site_roles import JOURNAL, NicNetworks, Role, SiteLink
from plasmacloud.vmc.model.site_specs import with_link
from plasmacloud.vmc.model.snapshots import rollback_number
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.model.store_identity import (
    read_store_id,
)
from plasmacloud.vmc.model.trash import TRASH, undo_snapshot_name
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.snapshots.copies import attached_to
from plasmacloud.vmc.service.snapshots.operations import ensure_snapshot
from plasmacloud.vmc.service.vms.checks import allocate_address
from plasmacloud.vmc.sites.names import networks_here
from plasmacloud.vmc.sites.records import SiteError, SiteSettings, decode, refusal_of_pool
from plasmacloud.vmc.storage.shared.images.rounds import Contents

_OF_THIS_SITE: Final = (
    *("name", "uuid", "original_name", "created_ns", "site", "former_site", "deleted", "staging"),
    *("image", "origin", "disk_bytes", "pool", "former_pools", "replicas", "disk_class", "local_disk"),
    *("running", "force", "paused", "shutdown_timeout_s", "starts", "restarts", "migrations", "migrate_to"),
    *("power_off_late", "repeated_stops", "hosts", "prefer_hosts", "rollback", "last_rollback", "restore_bytes"),
)
"""The fields of `VmSpec` that are not replicated, because they describe this cluster or requests to it."""
_VOLUMES_S: Final = 60.0
_ATTEMPTS: Final = 5
_NO_GROUNDS: Final = Grounds()


class RoleChanged(SiteError):
    """A VM no longer has the link on which a decision was based."""


async def update(
    client: Client,
    seen: VmSpec,
    change: Callable[[VmSpec], VmSpec],
    also: Txn | None = None,
    grounds: Grounds = _NO_GROUNDS,
) -> VmSpec:
    """Change a spec that still has the role and history of ``seen``. Raises `RoleChanged` and `InvariantError`."""

    def basis(spec: VmSpec) -> object:
        link = spec.site_link
        return spec.uuid, spec.created_ns, spec.deleted, link and (link.role, link.promotions, link.term, link.store_id)

    key = VMS + seen.name
    for _ in range(_ATTEMPTS):
        record = (await client.get(key)).first
        if record is None or (spec := decode(record, VmSpec)) is None or basis(spec) != basis(seen):
            break
        if (changed := change(spec)) == spec:
            return spec
        if changed.site_link != spec.site_link:
            before = spec.site_link
            if (
                before is not None and seen.site is not None
            ):  # A host that was cleared when it was seen is evidence too.
                before = replace(before, hosts=(*before.hosts, *seen.site.hosts))
            if violation := judge(spec.name, before, changed.site_link, grounds):
                await refuse(client, violation)
        txn = (also or Txn()).when(mod_revision(key) == record.mod_revision).then(put(key, rewrite(record, changed)))
        if (await client.txn(txn)).succeeded:
            return changed
    raise RoleChanged(f"{seen.name} was changed meanwhile", hint="try again")


async def set_link(
    client: Client, seen: VmSpec, link: SiteLink, grounds: Grounds = _NO_GROUNDS, owner: Owner | None = None
) -> VmSpec:
    """Replace the link of ``seen``. Fields that this does not change keep any newer value.

    A guest whose ``owner`` shows that it has powered itself off stays off after a switchover.
    """

    def change(spec: VmSpec) -> VmSpec:
        if spec.site is None:
            return with_link(spec, link)
        changed = {name: value for name, value in asdict(link).items() if value != getattr(seen.site, name)}
        if link.role is Role.DRAINING and has_powered_off(spec, owner):
            return with_link(replace(spec, running=False), replace(spec.site, **changed | {"resume": False}))
        return with_link(spec, replace(spec.site, **changed))

    return await update(client, seen, change, grounds=grounds)


async def delete_copy(client: Client, copy: VmSpec) -> None:
    """Delete the copy of a rehearsal, but never another VM that has taken its name."""
    with contextlib.suppress(RoleChanged):
        await update(client, copy, lambda spec: replace(spec, running=False, force=True, deleted=True))


async def create(client: Client, source: VmSpec, sizes: Mapping[str, int], settings: SiteSettings) -> VmSpec:
    """Create a standby with blank volumes. Raises `PlasmaError`."""
    assert source.site is not None
    inventory, pool = await vms.read_inventory(client), settings.pools.get(source.pool, source.pool)
    for vm in inventory.vms.values():
        if vm.spec is not None and vm.spec.uuid == source.uuid:
            raise SiteError(f"the second site already has this VM as {vm.name}; see `plasma site status` there")
    if source.name in inventory.vms:
        raise SiteError(f"the second site has another VM named {source.name}; rename one of them")
    if pool not in inventory.pools:
        raise SiteError(f"the second site has no pool {pool!r}; map it there with `plasma site set --pool`")
    if refusal := refusal_of_pool(inventory, source.name, pool):
        raise SiteError(refusal)
    spec = VmSpec(
        name=source.name,
        uuid=source.uuid,
        image=BLANK,
        origin=source.declared_image,
        pool=pool,
        running=False,
        deletion_protection=source.deletion_protection,
        created_ns=time.time_ns(),
    )
    if (await client.get(TRASH + spec.disk)).first is not None:  # An earlier copy keeps that disk name for a day.
        spec = replace(spec, original_name=qualify(f"standby-{secrets.token_hex(4)}", spec.project))
    if (await client.get(COPIES + spec.disk)).first is not None:
        raise SiteError(f"the disk of an earlier {spec.name} is still being deleted at the second site")
    store_id, term = f"{await read_store_id(client):x}", secrets.token_hex(8)
    link = SiteLink(role=Role.STANDBY, promotions=source.site.promotions, store_id=store_id, term=term)
    link = replace(link, inherits_protection=source.deletion_protection)
    return await vms.create(client, _with_volumes(spec, sizes, {}), exempt=True, site=link)


def last_rollback_in(definition: bytes) -> str:
    """Return the value that changes whenever a source goes back in time, at the latest together with its data."""
    return msgspec.json.decode(definition, type=VmDefinition).spec.last_rollback


async def note_rollback(client: Client, spec: VmSpec, committed: Contents, offered: Contents) -> VmSpec:
    """Request a snapshot of the standby if its source has gone back in time since the last commit."""
    assert spec.site is not None
    if spec.site.saves_unsent or not committed.definition:
        return spec
    rollback = last_rollback_in(offered.definition)
    if rollback in ("", last_rollback_in(committed.definition), spec.site.source_rollback):
        return spec
    return await set_link(client, spec, replace(spec.site, saves_unsent=True, source_rollback=rollback))


async def save_unsent(client: Client, spec: VmSpec, committed: Contents, tls: TlsFiles | None) -> VmSpec:
    """Take the snapshot that keeps the data which the source lacks, once any guest has ended. Raises `PlasmaError`.

    After a rollback that a user has requested, the snapshot expires like the one at the source.
    """
    assert spec.site is not None
    if (owner := decode((await client.get(OWNERS + spec.name)).first, Owner)) is not None and owner.host:
        raise SiteError("the demoted VM is still stopping")
    if committed.sizes:
        rollback = spec.site.source_rollback
        unique = hashlib.sha256(f"{spec.site.term}/{committed.began_ns}".encode()).hexdigest()[:8]
        name = undo_snapshot_name(unique) if rollback_number(rollback) else f"unsent-{unique}"
        purpose = "the data before its source went back in time" if rollback else "the data before a demotion"
        try:
            await ensure_snapshot(client, spec, name, purpose, tls)
        except PlasmaError as error:
            remedy = f"to continue without, run `plasma site demote --discard {spec.name}`"
            raise SiteError(f"the standby's own data is not in a snapshot yet: {error}; {remedy}") from error
    return await set_link(client, spec, replace(spec.site, saves_unsent=False))


async def prepare_volumes(client: Client, spec: VmSpec, sizes: Mapping[str, int]) -> VmSpec:
    """Add and grow volumes, and wait until they and the journal exist."""
    existing = await _existing_sizes(client, spec)
    for volume in spec.volumes:
        if volume.deleted and volume.name in sizes and volume.name in existing:
            raise SiteError(f"an earlier disk {volume.name} of the standby is still being deleted")
    spec = await update(client, spec, lambda now: _with_volumes(now, sizes, existing))
    async for _ in Polling(_VOLUMES_S, 0.2):
        existing = await _existing_sizes(client, spec)
        if JOURNAL in existing and all(existing.get(name, -1) >= size for name, size in sizes.items()):
            return spec
    raise SiteError(f"the pool has not created the volumes of the standby; see `plasma vm show {spec.name}` there")


async def replaced_volumes(client: Client, spec: VmSpec, committed: Contents, offered: Contents) -> set[str]:
    """Return the volumes that the source has deleted and replaced by smaller ones, because a volume cannot shrink."""
    sizes = await _existing_sizes(client, spec)
    larger = {name for name, size in offered.sizes.items() if name != ROOT and sizes.get(name, 0) > size}
    replaced = {name for name, known in committed.volume_ids.items() if offered.volume_ids.get(name, known) != known}
    return larger - (committed.sizes.keys() - replaced) if committed.definition else larger


def without_volumes(spec: VmSpec, names: set[str]) -> VmSpec:
    volumes = tuple(replace(it, deleted=True) if it.name in names else it for it in spec.volumes)
    return replace(spec, volumes=volumes, devices=attached_to(spec.devices, {it.name for it in volumes} - names))


async def _existing_sizes(client: Client, spec: VmSpec) -> dict[str, int]:
    copies = decode((await client.get(COPIES + spec.disk)).first, Copies)
    return {} if copies is None else copies.sizes


def _with_volumes(spec: VmSpec, sizes: Mapping[str, int], existing: Mapping[str, int]) -> VmSpec:
    """Return the spec with at least these sizes. A volume that is large enough keeps its declared size."""
    declared = {ROOT, *(volume.name for volume in spec.volumes if not volume.deleted)}
    sizes = {name: size for name, size in sizes.items() if name not in declared or existing.get(name, -1) < size}
    volumes = {volume.name: volume for volume in spec.volumes}
    for name in sorted(sizes.keys() - {ROOT}):
        volume = volumes[name] if name in volumes and not volumes[name].deleted else Volume(name=name)
        volumes[name] = replace(volume, size_bytes=max(volume.size_bytes, sizes[name]))
    return replace(spec, disk_bytes=max(spec.disk_bytes, sizes.get(ROOT, 0)), volumes=tuple(volumes.values()))


async def apply_definition(
    client: Client, spec: VmSpec, contents: Contents, settings: SiteSettings, fence: Compare
) -> VmSpec:
    """Give a standby the definition of a committed round. Raises `PlasmaError` if this site lacks its network."""
    if not contents.definition:  # It is a former primary that has received nothing yet.
        return spec
    definition = msgspec.json.decode(contents.definition, type=VmDefinition)
    source, nic = definition.spec, parse_nic(definition.spec.segment)
    assert spec.site is not None
    networks = networks_here(spec.site, source, settings.networks)
    here = {each.slot: each.here for each in networks}
    network, state = stored(here.get(0, "none")), await read_state(client)
    if nic is not None and nic.network == str(network) and nic.network not in state.confirmed.network:
        raise SiteError(f"the network {nic.network} is missing; create it, or map it with `plasma site set --network`")
    address = nic.address if nic else source.static_address
    await _reclaim_address(client, state, spec, network.segment, address)
    segment, txn = await allocate_address(client, spec.name, network.segment, address)
    if definition.groups and not is_on_ovn(segment):
        raise SiteError(f"the network {network_of(segment) or network} cannot enforce its security groups")
    if definition.seed is not None:
        txn = txn.then(put(SEEDS + spec.name, encode_record(definition.seed)))
    nics = tuple(replace(it, network=here[it.slot]) for it in source.devices.nics)
    source = replace(source, network=network.network, segment=segment, devices=replace(source.devices, nics=nics))
    updated = await update(client, spec, lambda own: merged(own, source, contents.sizes, networks), txn.when(fence))
    # A group accepts only a VM that is already on an OVN network. A promotion starts the VM only after both steps.
    await _set_groups(client, state.confirmed, definition, spec.name)
    return updated


async def _reclaim_address(client: Client, state: NetworkState, spec: VmSpec, network: str, address: str) -> None:
    """Disconnect a retired standby that has this address. Its promotion would connect it again."""
    for name, segment in state.segments:
        if name != spec.name and (nic := parse_nic(segment)) and (nic.network, nic.address) == (network, address):
            holder = decode((await client.get(VMS + name)).first, VmSpec)
            if holder is not None and holder.site is not None and holder.site.role is Role.RETIRED:
                await _set_groups(client, state.confirmed, VmDefinition(holder), name)
                await update(client, holder, lambda now: replace(now, segment=""))


async def _set_groups(client: Client, topology: Topology, definition: VmDefinition, vm: str) -> None:
    if _with_groups(topology, definition, vm) != topology:
        await change_topology(client, lambda old: _with_groups(old, definition, vm), trial_s=0)


def merged(own: VmSpec, source: VmSpec, sizes: Mapping[str, int], networks: tuple[NicNetworks, ...] = ()) -> VmSpec:
    """Return a standby's spec with its source's settings and the volumes in ``sizes``."""
    assert own.site is not None
    assert source.site is not None
    wanted = {volume.name: volume for volume in source.volumes if not volume.deleted}
    # The source's images are never used, because their names could refer to the data of other VMs at this site.
    state = (wanted[name] for name in source.devices.state_volumes if name in wanted)
    blank, volumes = {it.name: Volume(name=it.name, size_bytes=it.size_bytes) for it in state}, dict[str, Volume]()
    for volume in own.volumes:
        if volume.name in sizes:
            image = wanted.get(volume.name, volume).declared_image
            is_same = image == volume.declared_image
            volumes[volume.name] = volume if is_same else replace(volume, origin=image or NO_IMAGE)
        else:
            volumes[volume.name] = blank.get(volume.name) or replace(volume, deleted=True)
    volumes |= {name: volume for name, volume in blank.items() if name not in volumes}
    present = {name for name, volume in volumes.items() if not volume.deleted}
    spec = replace(source, **{field: getattr(own, field) for field in _OF_THIS_SITE})
    if own.deletion_protection and not own.site.inherits_protection:  # A user has protected the standby itself.
        spec = replace(spec, deletion_protection=True)
    resume = source.running or source.site.resume
    link = replace(own.site, resume=resume, networks=networks, inherits_protection=source.deletion_protection)
    return replace(spec, site=link, volumes=tuple(volumes.values()), devices=attached_to(source.devices, present))


def _with_groups(topology: Topology, definition: VmDefinition, vm: str) -> Topology:
    """Return the topology with the VM in exactly its source's security groups. Existing groups keep their rules."""
    for name in topology.groups_of(vm).keys() ^ definition.groups.keys():
        group = topology.group.get(name) or replace(definition.groups[name], members=())
        others = tuple(member for member in group.members if member != vm)
        members = (*others, vm) if name in definition.groups else others
        topology = topology.with_one("group", name, replace(group, members=members))
    return topology
