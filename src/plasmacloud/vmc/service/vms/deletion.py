"""Deletes a VM. Unless it is purged, `controller.termination` moves it to the trash once its guest has ended."""

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Txn, put
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.control.cluster_level import allows
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.vmc.controller.termination import TERMINATIONS, Termination, complete, holder_name
from plasmacloud.vmc.model.associations import end_identity
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.ec2_records import read_ec2_records
from plasmacloud.vmc.model.records import Owner, VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.site_roles import Role
from plasmacloud.vmc.model.store_identity import read_store_id
from plasmacloud.vmc.model.trash import short_of_space
from plasmacloud.vmc.service.vms.actions import may_run
from plasmacloud.vmc.service.vms.errors import PURGE, CannotUndo, VmError, VmRuns, refuse_if_protected
from plasmacloud.vmc.service.vms.live_inventory import read_cluster, read_records
from plasmacloud.vmc.service.vms.writes import Also, join_transactions, write_spec
from plasmacloud.vmc.tasks.goals import record_vm_request

if TYPE_CHECKING:
    from plasmacloud.client import Client


def check_trash_space(replicas: ReplicaStatus, spec: VmSpec, option: str) -> None:
    """Raise `CannotUndo` if the trash would have to give up a VM's data at once."""
    if servers := short_of_space(replicas.servers.values(), spec.pool, spec.disk):
        raise CannotUndo(spec.name, f"its storage on {', '.join(servers)} is nearly full", option)


async def delete(
    client: "Client",
    name: str,
    *,
    force: bool = False,
    purge: bool = False,
    also: Also = None,
    is_own: bool = False,
    actor: Actor = UNRESTRICTED,
) -> VmSpec:
    """Move a VM to the trash, or ``purge`` it, and end its `associations`. Raises `VmError`.

    A running VM requires ``force``. The volumes that the EC2 API has promised to keep stay in a holder.
    ``is_own`` is for an operation that removes a VM which it has just created, of which nothing is kept or protected.
    """

    async def deleted(spec: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        if not is_own:
            refuse_if_protected(spec)
        if not force:
            _refuse_if_in_use(spec, owner)
        spec = replace(spec, running=False, force=True)
        wish = None if is_own or spec.is_temporary else await _wish(client, spec, actor, purge=purge)
        if wish is None:
            state = NetworkState(await read_records(client, network_records.TOPOLOGY, network_records.TRIAL))
            spec, txn = replace(spec, deleted=True), await end_identity(client, state, spec, vacates=not is_own)
        else:
            spec = replace(spec, repeated_stops=spec.repeated_stops + 1)  # It tells whether a lost request was stored.
            txn = Txn().then(put(TERMINATIONS + name, msgspec.json.encode(wish)))
        return spec, join_transactions(txn, also(spec) if also else Txn())

    written = await write_spec(client, name, deleted)
    await record_vm_request(client, "delete", written, "deletion requested")
    if not written.deleted:
        with contextlib.suppress(PlasmaError):  # The controller does it otherwise.
            await complete(client, name, read=read_records)
    return replace(written, deleted=True)


def _refuse_if_in_use(spec: VmSpec, owner: Owner | None) -> None:
    if owner is not None and may_run(owner):
        raise VmRuns(
            f"{spec.name} is {owner.phase.value}, and its disk would be deleted with it",
            hint=f"stop {spec.name} first, or force the deletion",
        )
    if spec.site is not None and spec.site.role in (Role.FENCED, Role.DRAINING):
        raise VmError(
            f"{spec.name} is {spec.site.role}, and may have writes that the other site lacks",
            hint="see `plasma site status`, or force the deletion",
        )


async def _wish(client: "Client", spec: VmSpec, actor: Actor, *, purge: bool) -> Termination | None:
    """Describe what remains of a VM, or return None if nothing does."""
    if not purge:
        if not await allows(client, "trash"):
            raise CannotUndo(spec.name, "the trash needs release level 8; see `plasma cluster level`", PURGE)
        check_trash_space((await read_cluster(client)).replicas, spec, PURGE)
    ec2 = await read_ec2_records(client, spec, read_records)
    instance = next((name for name in ec2 if name.startswith("i-")), instance_id(spec.uuid))
    record = {"vm": spec.uuid, "name": spec.name, "created_s": spec.created_ns / 1e9} | ec2.get(instance, {})
    is_holder = record.get("final_starts") == spec.starts
    keep = () if is_holder or (spec.site and not spec.site.is_writable) else _promised_disks(spec, ec2)
    if purge and not keep:
        return None
    holder = holder_name(spec.name)
    for action in actor.gained_actions(spec.name, holder) if keep else ():
        actor.require(action, spec.name)  # The volumes must not escape a policy with the name.
    return Termination(
        uuid=spec.uuid,
        created_ns=spec.created_ns,
        starts=spec.starts,
        store_id=await read_store_id(client),
        discard=tuple(disks_of(spec).keys() - set(keep)),
        keep=keep,
        role=spec.site.role if spec.site else None,
        trash=not purge,
        holder=holder,
        ec2_key=prefix_of(spec.project) + instance if keep else "",
        ec2_record=record if keep else {},
    )


def _promised_disks(spec: VmSpec, ec2: Mapping[str, Mapping[str, Any]]) -> tuple[str, ...]:
    """Return the disks that the EC2 API has recorded, and that are available or have no DeleteOnTermination."""
    records = {record.get("disk"): record for name, record in ec2.items() if name.startswith("vol-")}
    return tuple(
        name
        for name, disk in disks_of(spec).items()
        if name in records and (records[name].get("keep") or not (records[name].get("device") and disk.attached))
    )
