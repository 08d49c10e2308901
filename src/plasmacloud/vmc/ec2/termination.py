"""TerminateInstances: stops each VM, and stores the wish that `controller.termination` completes."""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.waiting import Polling
from plasmacloud.client import Txn, put
from plasmacloud.common.network_model.references import references_to
from plasmacloud.control.cluster_level import allows
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.controller.termination import TERMINATIONS, Termination, complete, holder_name
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, not_found
from plasmacloud.vmc.ec2.instance_tags import tags_of
from plasmacloud.vmc.ec2.instance_types import type_of
from plasmacloud.vmc.ec2.instances import instance_state, transition
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.termination_protection import is_protected
from plasmacloud.vmc.ec2.view import Instance, find
from plasmacloud.vmc.model.records import Owner, VmSpec
from plasmacloud.vmc.model.store_identity import read_store_id
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.deletion import check_trash_space
from plasmacloud.vmc.service.vms.errors import PURGE, check_writable, refuse_if_protected
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.tasks.goals import record_vm_request

_NAME_S: Final = 30.0
"""How long one request waits for a name. Clients time out after a minute, and repeat a request that was too early."""
_POLL_S: Final = 0.5


class TerminateInstances(Parameters, frozen=True, kw_only=True):
    """The parameters of TerminateInstances.

    ``force`` asks for a power-off after a shutdown that takes too long, which every shutdown has in EC2.
    """

    instance_id: list[str]
    force: bool = False
    skip_os_shutdown: bool = False


async def terminate_instances(call: Call, asked: TerminateInstances) -> Document:
    view, ids = call.view, list(dict.fromkeys(asked.instance_id))
    instances = [find("instance", view.instances, name) for name in ids if name not in view.terminated]
    wishes = {instance.id: _wish(call, instance) for instance in instances}
    for instance in instances:
        if references_to(view.network.topology, instance.name):
            call.require("network.change", instance.name)
    call.authorize(*(instance.name for instance in instances))
    alive = [instance for instance in instances if not instance.spec.deleted]
    for instance in alive:
        _refuse_data_loss(call, instance)
    await _require_trash_space(call, [instance.spec for instance in alive if not instance.is_terminating])
    for instance in alive:
        await _terminate(call, instance, wishes[instance.id], power_off=asked.skip_os_shutdown)
    before = {instance.id: instance_state(instance) for instance in instances}
    return {
        "instancesSet": [
            transition(name, before.get(name, "terminated"), "shutting-down" if name in before else "terminated")
            for name in ids
        ]
    }


def _refuse_data_loss(call: Call, instance: Instance) -> None:
    """Refuse to delete what would outlive the instance in EC2, but cannot here."""
    view = call.view
    check_writable(instance.spec)
    if is_protected(call, instance):
        raise Ec2Error("OperationNotPermitted", f"{instance.id} is protected; set DisableApiTermination to false first")
    kept = [name for name, snapshot in view.snapshots.items() if snapshot.instance is instance and snapshot.stored]
    if kept:
        raise Ec2Error(
            "OperationNotPermitted",
            f"terminating {instance.id} would also delete {', '.join(kept)}, because snapshots cannot "
            "outlive their instance; delete them first",
        )


async def _require_trash_space(call: Call, specs: Sequence[VmSpec]) -> None:
    """Raise `CannotUndo` if the trash would give up a VM at once. Without a trash, nobody expects an undo."""
    if specs and await allows(call.client, "trash"):
        replicas = (await read_cluster(call.client)).replicas
        for spec in specs:
            check_trash_space(replicas, spec, f"`plasma vm delete {spec.name} --force {PURGE}`")


def _wish(call: Call, instance: Instance) -> Termination:
    """Describe an instance's termination. Raises `Problem` if its volumes would escape a policy with its name.

    If the caller's permissions depend on the name, a holder otherwise keeps it. A new name could hide the volumes from
    the caller, or free a disk or a snapshot that is added during the shutdown from a policy.
    """
    view, spec, key = call.view, instance.spec, call.key(instance.id)
    record = view.record(instance.id)
    is_holder = instance.id in view.holders
    discard = [disk.name for name, disk in view.disks_of(instance).items() if view.ends_with_instance(name)]
    if not is_holder:
        record = replace(
            record,
            name=spec.name,
            subnet=view.subnet_of(spec),
            tags=tags_of(view, instance),
            created_s=spec.created_ns / 1e9,
            final_starts=None,
            image=record.image or short_name(spec.declared_image),
            instance_type=type_of(spec.cpus, spec.memory_mib, record.instance_type),
        )
    wish = Termination(
        uuid=spec.uuid,
        created_ns=spec.created_ns,
        starts=spec.starts,
        discard=() if is_holder else tuple(discard),  # A holder is only renamed, by a caller who may not delete.
        holder=holder_name(spec.name),
        ec2_key=key,
        ec2_record=msgspec.json.decode(rewrite(view.stored.get(key), record)),
    )
    gained, lost = (
        call.actor.gained_actions(spec.name, wish.holder),
        call.actor.gained_actions(wish.holder, spec.name),
    )
    for action in gained if is_holder or wish.kept_disks(spec) else ():
        call.actor.require(action, spec.name)
    for action in lost if is_holder else ():
        call.actor.require(action, wish.holder)
    return replace(wish, holder=spec.name) if gained or lost else wish


async def _terminate(call: Call, instance: Instance, wish: Termination, *, power_off: bool) -> None:
    wish = replace(wish, store_id=await read_store_id(call.client), trash=await allows(call.client, "trash"))

    def stopped(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if (spec.uuid, spec.created_ns) != (wish.uuid, wish.created_ns):
            raise not_found("instance", instance.id)
        refuse_if_protected(spec)
        check_writable(spec)
        return replace(spec, running=False, power_off_late=True, force=power_off or (spec.force and not spec.running))

    def storing(spec: VmSpec) -> Txn:
        return Txn().then(put(TERMINATIONS + spec.name, msgspec.json.encode(replace(wish, starts=spec.starts))))

    try:
        written = await vms.update_spec(call.client, instance.name, stopped, storing)
    except vms.NoSuchVm:
        if not instance.is_terminating:
            raise
        return  # An earlier request has just been completed.
    await record_vm_request(call.client, "delete", written, "termination requested")
    await complete(call.client, instance.name)  # A stopped instance need not wait for the controller.


def is_leaving(call: Call, name: str) -> bool:
    """Return whether a VM's name is taken only by an instance that is terminated, or is being terminated."""
    if (instance := call.view.instance_named(name)) is not None:
        return instance.is_ending
    return any(it.name == name for it in call.view.holders.values())


async def wait_for_name(call: Call, name: str) -> None:
    """Wait until a replacement can have its predecessor's name. Raises `Busy`, after which clients try again."""
    for holder in call.view.holders.values():
        if holder.name == name and not holder.spec.deleted:  # Up to release 0.6.0, every holder kept its name.
            await _terminate(call, holder, _wish(call, holder), power_off=False)
    async for _ in Polling(_NAME_S, _POLL_S):
        await complete(call.client, name)
        await call.refresh()
        if not is_leaving(call, name):
            return
    raise vms.Busy(f"the previous instance named {short_name(name)} is still being terminated", hint="try again")
