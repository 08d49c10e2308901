"""Adopts VMs that a restored store does not know, from the definitions that their replicas keep."""

import contextlib
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Txn, missing, put
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.model.records import COPIES, OWNERS, Owner, Phase, VmSpec, encode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.vm_definitions import ORPHANS, Orphan
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.requests.pool_requests import OrphanedDisk
from plasmacloud.vmc.service.vms.memberships import create_missing_groups

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def list_orphans(client: "Client") -> list[OrphanedDisk]:
    """Return the disks that online servers have, and that have no record."""
    return [_describe(replicas) for replicas in await _read_orphans(client)]


async def adopt_disk(client: "Client", disk: str, name: str = "") -> OrphanedDisk:
    """Create the stopped VM of an orphaned disk, under its last name or as ``name``. Raises `PlasmaError`."""
    replicas = next((each for each in await _read_orphans(client) if each[0].copies.disk == disk), None)
    if replicas is None:
        raise vms.VmError(f"no online server has an orphaned disk {disk!r}", hint="list them with `plasma pool adopt`")
    definition, known = replicas[0].definition, (await vms.read_inventory(client)).vms
    for vm in known.values():
        if vm.spec is not None and vm.spec.disk == disk:  # The store's backup is from before the VM's first start.
            txn = _disk_records(vm.spec, replicas).when(missing(OWNERS + vm.name))
            if not (await client.txn(txn)).succeeded:
                raise vms.Busy(f"{vm.name} is being started or deleted", hint=f"see `plasma vm show {vm.name}`")
            return replace(_describe(replicas), vm=vm.name)
    saved = definition.spec
    name = vms.check_name(qualify(name or saved.name, saved.project))
    if project_of(name) != saved.project:
        raise vms.BadName(f"{name} is a name in another project", hint="a VM cannot change its project")
    if name in known:
        raise vms.NameTaken(f"another VM is named {name!r}", hint="choose a name with --as NAME")
    original = saved.original_name or saved.name
    spec = replace(
        saved,
        name=name,
        original_name="" if original == name else original,
        running=False,
        rollback="",  # The disk's record has any rollback that has begun.
        volumes=tuple(volume for volume in saved.volumes if not volume.deleted),
        after=tuple(first for first in saved.after if first in known),
    )
    await create_missing_groups(client, definition.groups)
    created = await vms.create(
        client,
        spec,
        definition.seed,
        also=lambda it: _disk_records(it, replicas),
        exempt=True,
        groups=definition.groups,
        site=saved.site_link and replace(saved.site_link, store_id=""),  # It may be outdated, as after a restore.
    )
    return replace(_describe(replicas), vm=name, warnings=network_warnings(saved, created))


def network_warnings(saved: VmSpec, created: VmSpec) -> tuple[str, ...]:
    """Report that a VM which was created from saved settings has lost its address, because its network is gone."""
    if (nic := parse_nic(saved.segment)) is None or parse_nic(created.segment) is not None:
        return ()
    return (
        f"the network {nic.network} does not exist, so {created.name} is on an implicit network of that name, without "
        f"its address {nic.address}; run `plasma vm set {created.name} --network none`, create the network, "
        "and connect the VM again",
    )


async def _read_orphans(client: "Client") -> list[list[Orphan]]:
    """Return the replicas of each orphaned disk, beginning with the one that has the latest record."""
    status, by_disk = await read_replica_status(client, with_trash=True), dict[str, list[Orphan]]()
    async for stored in client.scan(ORPHANS, prefix=True, page=20):
        with contextlib.suppress(msgspec.MsgspecError):
            orphan = msgspec.json.decode(stored.value, type=Orphan)
            if orphan.server in status.servers and orphan.copies.disk not in status.copies:
                by_disk.setdefault(orphan.copies.disk, []).append(orphan)
    return [sorted(by_disk[disk], key=lambda orphan: -orphan.copies.epoch) for disk in sorted(by_disk)]


def _describe(replicas: list[Orphan]) -> OrphanedDisk:
    copies, servers = replicas[0].copies, tuple(sorted(each.server for each in replicas))
    name = replicas[0].definition.spec.name
    return OrphanedDisk(disk=copies.disk, vm=name, pool=copies.pool, size_bytes=copies.total_bytes, servers=servers)


def _disk_records(spec: VmSpec, replicas: list[Orphan]) -> Txn:
    """Return the writes that put the disk's last record back. Its servers then check it like any restored record."""
    copies = replicas[0].copies
    copies = replace(
        copies,
        vm=spec.name,
        original_name=spec.original_name,
        awaited=copies.complete,
        recovered=tuple(sorted(copies.volumes.keys() - {it.name for it in spec.volumes if not it.deleted})),
    )
    generation = max(each.generation for each in replicas) + 1
    owner = Owner(uuid=spec.uuid, generation=generation, phase=Phase.STOPPED, starts=-1)
    writes = put(COPIES + spec.disk, encode_record(copies)), put(OWNERS + spec.name, encode_record(owner))
    return Txn().when(missing(COPIES + spec.disk)).then(*writes)
