"""Lets data volumes outlive their instance and move to another.

A disk cannot exist without a VM. An instance whose volumes must be kept therefore becomes a *holder* (see
`controller.termination`), which this API reports as terminated. It is deleted once it has no volumes or snapshots.

A volume moves as a clone's disk does. One transaction deletes it from the old VM and gives the new VM a disk that is
created from a snapshot. Every replica has that snapshot beforehand, and the pool keeps its files until every replica
of the new VM has the disk.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Txn, mod_revision, put
from plasmacloud.control.cluster_level import allows
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.controller.termination import TERMINATIONS, Termination, complete
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.view import Instance
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.model.store_identity import read_store_id
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.snapshots import operations
from plasmacloud.vmc.service.vms.actions import may_run
from plasmacloud.vmc.service.vms.errors import check_writable

_REPLICATION_S: Final = 60.0
"""How much longer than the primary the secondaries may take to get a snapshot."""
_POLL_S: Final = 0.3


@contextlib.asynccontextmanager
async def taking_disk(call: Call, source: Instance, disk: str) -> AsyncIterator[tuple[str, Txn]]:
    """Yield the image that has a detached disk's data, and the transaction that deletes the disk from its VM.

    The transaction fails if the VM has changed since the view, since the disk may then have been written again.
    """
    vm, spec = source.vm, source.spec
    if vm.owner is not None and may_run(vm.owner) and vm.running_devices is None:
        raise Ec2Error("IncorrectState", f"{source.id} may still be using the volume; try again, or stop it")
    volumes = tuple(replace(it, deleted=True) if it.name == disk else it for it in spec.volumes)
    txn, copies = _rewriting(call, replace(spec, volumes=volumes)), call.view.copies.get(spec.disk)
    was_created = vm.highest_generation > 0 if copies is None else disk in copies.volumes
    if not was_created:  # No guest has seen it, so it still equals its image.
        key = records.COPIES + spec.disk
        image = next(it.image for it in spec.volumes if it.name == disk)
        yield image, txn.when(mod_revision(key) == call.view.revision_of(key))
        return
    began_s, purpose = time.monotonic(), f"to move the disk {disk}"
    async with operations.snapshot_or_now(
        call.client, spec, "", purpose, call.pool_tls, operations.no_progress
    ) as taken:
        snapshot, deadline_s = taken, time.monotonic() + (time.monotonic() - began_s) + _REPLICATION_S
        while (await operations.status_of(call.client, spec, snapshot)).state != "ready":
            if time.monotonic() > deadline_s:
                raise vms.Busy("the volume was not moved, because a replica is behind", hint="see `plasma pool list`")
            await asyncio.sleep(_POLL_S)
            snapshot = await operations.find_snapshot(call.client, spec, taken.name)
        stored_snapshot = (await call.client.get(snapshot.key)).first
        await operations.find_snapshot(call.client, spec, taken.name)  # It was not deleted at that revision.
        txn = txn.when(mod_revision(snapshot.key) == (stored_snapshot.mod_revision if stored_snapshot else -1))
        yield snapshot_image(snapshot.id, operations.volume_named(snapshot.sizes, disk, source.id)), txn


async def delete_empty_holders(call: Call) -> None:
    """Move the holders that have nothing left to hold to the trash. A conflict leaves one for the next time."""
    view = await call.refresh()
    needed = {snapshot.instance.id for snapshot in view.snapshots.values()}
    for holder in view.holders.values():
        if not (holder.spec.deleted or holder.spec.deletion_protection or holder.id in needed or view.disks_of(holder)):
            await _end_holder(call, holder.spec)


async def _end_holder(call: Call, spec: records.VmSpec) -> None:
    if not await allows(call.client, "trash"):
        await call.client.txn(_rewriting(call, replace(spec, deleted=True)))
        return
    wish = Termination(
        uuid=spec.uuid,
        created_ns=spec.created_ns,
        starts=spec.starts,
        store_id=await read_store_id(call.client),
        discard=(),
        trash=True,
        holder=spec.name,
        ec2_key="",
        ec2_record={},
    )
    stored = _rewriting(call, spec).then(put(TERMINATIONS + spec.name, msgspec.json.encode(wish)))
    if (await call.client.txn(stored)).succeeded:
        await complete(call.client, spec.name)


def _rewriting(call: Call, spec: records.VmSpec) -> Txn:
    if not spec.deleted:
        check_writable(spec)
    key = records.VMS + spec.name
    return (
        Txn()
        .when(mod_revision(key) == call.view.revision_of(key))
        .then(put(key, rewrite(call.view.stored.get(key), spec)))
    )
