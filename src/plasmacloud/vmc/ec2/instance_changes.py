"""Starts, stops, reboots, modifies and terminates instances."""

import time
from collections.abc import Sequence
from typing import Generic, Literal, TypeVar

from msgspec.structs import replace

from plasmacloud.client import mod_revision
from plasmacloud.common.authorization.projects import short_name
from plasmacloud.common.network_model.references import references_to
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.instance_types import size_of, type_of
from plasmacloud.vmc.ec2.instances import instance_state, state_document
from plasmacloud.vmc.ec2.launch import decode_user_data
from plasmacloud.vmc.ec2.query import Document, Off, Parameters, parse_parameters
from plasmacloud.vmc.ec2.retained_volumes import kept_disks, retire
from plasmacloud.vmc.ec2.security_groups import groups_named, with_member
from plasmacloud.vmc.ec2.termination_protection import is_protected, set_protection
from plasmacloud.vmc.ec2.view import Instance, find
from plasmacloud.vmc.ec2.volumes import ROOT_DEVICE, attachment_of
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.network_names import network_of
from plasmacloud.vmc.model.records import CloudInit
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.errors import check_writable

T = TypeVar("T")


class Instances(Parameters, frozen=True, kw_only=True):
    """The parameters of StartInstances and RebootInstances."""

    instance_id: list[str]


class TerminateInstances(Instances, frozen=True, kw_only=True):
    """The parameters of TerminateInstances. The guest is always powered off, whatever the two switches say."""

    force: bool = False
    skip_os_shutdown: bool = False


class StopInstances(TerminateInstances, frozen=True, kw_only=True):
    """The parameters of StopInstances. Either switch powers the guest off without a shutdown."""

    hibernate: Off = "false"


class Value(Parameters, Generic[T], frozen=True, kw_only=True):
    """The new value of an attribute."""

    value: T


class Retention(Parameters, frozen=True, kw_only=True):
    """Whether a volume may be deleted with its instance."""

    delete_on_termination: bool
    volume_id: str = ""


class DeviceChange(Parameters, frozen=True, kw_only=True):
    """A change to an attached volume."""

    device_name: str
    ebs: Retention


class ModifyInstanceAttribute(Parameters, frozen=True, kw_only=True):
    """The parameters of ModifyInstanceAttribute, of which one attribute is given at a time."""

    instance_id: str
    instance_type: Value[str] | None = None
    user_data: Value[str] | None = None
    disable_api_termination: Value[bool] | None = None
    group_id: list[str] | None = None
    block_device_mapping: list[DeviceChange] | None = None
    disable_api_stop: Value[Off] | None = None
    ebs_optimized: Value[Off] | None = None
    source_dest_check: Value[Literal["true"]] | None = None
    instance_initiated_shutdown_behavior: Value[Literal["stop"]] | None = None
    attribute: (
        Literal[
            "instanceType",
            "userData",
            "disableApiTermination",
            "disableApiStop",
            "ebsOptimized",
            "sourceDestCheck",
            "instanceInitiatedShutdownBehavior",
        ]
        | None
    ) = None
    value: str | None = None

    def normalized(self) -> "ModifyInstanceAttribute":
        """Return the request with ``Attribute`` and ``Value`` as the attribute's own parameter. Raises `Ec2Error`."""
        attributes = set(self.__struct_fields__) - {"instance_id", "value"}
        if sum(getattr(self, field) is not None for field in attributes) != 1:
            raise Ec2Error("InvalidParameterCombination", "give exactly one attribute to modify")
        if self.attribute is None and self.value is None:
            return self
        if self.attribute is None or self.value is None:
            raise Ec2Error("InvalidParameterCombination", "give Attribute and Value together")
        parameter = f"{self.attribute[0].upper()}{self.attribute[1:]}.Value"
        return parse_parameters({"InstanceId": self.instance_id, parameter: self.value}, ModifyInstanceAttribute)


def _authorized(call: Call, ids: Sequence[str]) -> list[Instance]:
    instances = [call.view.live_instance(name) for name in dict.fromkeys(ids)]
    call.authorize(*(instance.name for instance in instances))
    return instances


def _transition(name: str, before: str, after: str) -> Document:
    return {"instanceId": name, "previousState": state_document(before), "currentState": state_document(after)}


async def start_instances(call: Call, asked: Instances) -> Document:
    changes = []
    for instance in _authorized(call, asked.instance_id):
        after = instance._replace(spec=await vms.start(call.client, instance.name))
        changes.append(_transition(instance.id, instance_state(instance), instance_state(after)))
    return {"instancesSet": changes}


async def stop_instances(call: Call, asked: StopInstances) -> Document:
    changes = []
    for instance in _authorized(call, asked.instance_id):
        spec = await vms.stop(call.client, instance.name, force=asked.force or asked.skip_os_shutdown)
        changes.append(_transition(instance.id, instance_state(instance), instance_state(instance._replace(spec=spec))))
    return {"instancesSet": changes}


async def reboot_instances(call: Call, asked: Instances) -> Document:
    for instance in _authorized(call, asked.instance_id):
        await vms.restart(call.client, instance.name)
    return {"return": True}


async def terminate_instances(call: Call, asked: TerminateInstances) -> Document:
    view, ids = call.view, list(dict.fromkeys(asked.instance_id))
    instances = [find("instance", view.instances, name) for name in ids if name not in view.terminated]
    for instance in instances:
        if references_to(view.network.topology, instance.name):
            call.require("network.change", instance.name)
    call.authorize(*(instance.name for instance in instances))
    alive = [instance for instance in instances if not instance.spec.deleted]
    for instance in alive:
        _refuse_data_loss(call, instance)
    for instance in alive:
        if instance is not alive[0]:
            await call.refresh()  # The previous deletion may have changed this VM's start dependencies.
        current = call.view.live_instance(instance.id)
        _refuse_data_loss(call, current)
        await _terminate(call, current)
    before = {instance.id: instance_state(instance) for instance in instances}
    return {
        "instancesSet": [
            _transition(name, before.get(name, "terminated"), "shutting-down" if name in before else "terminated")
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


async def _terminate(call: Call, instance: Instance) -> None:
    """Keep the VM for its volumes, or delete it unless it has changed since the view."""
    spec, key = instance.spec, records.VMS + instance.name
    record = replace(
        call.view.record(instance.id),
        created_s=spec.created_ns / 1e9,
        ended_s=time.time(),
        image=short_name(spec.declared_image),
        instance_type=type_of(spec.cpus, spec.memory_mib, call.view.record(instance.id).instance_type),
    )
    if kept_disks(call, instance):
        await retire(call, instance, record)
        return
    also = call.replacing({instance.id: record}).when(mod_revision(key) == call.view.revision_of(key))
    await vms.delete(call.client, instance.name, force=True, also=lambda _: also)


async def modify_instance_attribute(call: Call, asked: ModifyInstanceAttribute) -> Document:
    asked = asked.normalized()
    instance = call.view.live_instance(asked.instance_id)
    name = instance.name
    groups = groups_named(call, network_of(instance.spec.segment), asked.group_id or (), ())
    if asked.group_id is not None:
        for group in {*groups} ^ {*call.view.network.topology.groups_of(name)}:
            call.require("network.change", group)
    call.authorize(name)
    if (asked.instance_type or asked.user_data) and instance_state(instance) != "stopped":
        raise Ec2Error("IncorrectInstanceState", f"{instance.id} must be stopped to change its type or user data")

    if asked.instance_type is not None:
        cpus, memory_mib = size_of(asked.instance_type.value)
        await vms.change(call.client, name, cpus=cpus, memory_mib=memory_mib)
        requested = asked.instance_type.value
        await call.update(instance.id, lambda record: replace(record, instance_type=requested))
    elif asked.user_data is not None:
        text = decode_user_data(asked.user_data.value)
        await vms.change(
            call.client, name, cloud_init=lambda it: replace(it or CloudInit(user_data=""), user_data=text)
        )
    elif (protection := asked.disable_api_termination) is not None:
        await set_protection(call, instance, protected=protection.value)
    elif asked.group_id is not None:
        await call.associate(lambda topology: with_member(topology, name, groups))
    for change in asked.block_device_mapping or ():
        await _set_retention(call, instance, change)
    return {"return": True}


async def _set_retention(call: Call, instance: Instance, change: DeviceChange) -> None:
    attached = filter(None, (attachment_of(call, name) for name in call.view.disks_of(instance)))
    name = next((it["volumeId"] for it in attached if it["device"] == change.device_name), None)
    if name is None or change.ebs.volume_id not in ("", name):
        raise invalid(f"{instance.id} has no such volume at {change.device_name}")
    if change.device_name == ROOT_DEVICE and not change.ebs.delete_on_termination:
        raise invalid("DeleteOnTermination must be true for the root volume")
    await call.update(name, lambda record: replace(record, keep=not change.ebs.delete_on_termination))
