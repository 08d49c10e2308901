"""Starts, stops, reboots and modifies instances."""

from collections.abc import Sequence
from typing import Generic, Literal, TypeVar

from msgspec.structs import replace

from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.instance_types import size_of
from plasmacloud.vmc.ec2.instances import instance_state, transition
from plasmacloud.vmc.ec2.launch import check_fits, decode_user_data
from plasmacloud.vmc.ec2.query import Document, Off, Parameters, parse_parameters
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.security_groups import groups_named, with_member
from plasmacloud.vmc.ec2.termination import TerminateInstances
from plasmacloud.vmc.ec2.termination_protection import set_protection
from plasmacloud.vmc.ec2.view import Instance
from plasmacloud.vmc.ec2.volumes import ROOT_DEVICE, attachment_of
from plasmacloud.vmc.model.network_names import bridge_of, network_of
from plasmacloud.vmc.service import vms

T = TypeVar("T")


class Instances(Parameters, frozen=True, kw_only=True):
    """The parameters of StartInstances and RebootInstances."""

    instance_id: list[str]


class StopInstances(TerminateInstances, frozen=True, kw_only=True):
    """The parameters of StopInstances."""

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
    source_dest_check: Value[bool] | None = None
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


async def start_instances(call: Call, asked: Instances) -> Document:
    changes, instances = [], _authorized(call, asked.instance_id)
    for instance in (it for it in instances if instance_state(it) == "stopped"):
        check_fits(call, instance.spec)
    for instance in instances:
        after = instance._replace(spec=await vms.start(call.client, instance.name))
        changes.append(transition(instance.id, instance_state(instance), instance_state(after)))
    return {"instancesSet": changes}


async def stop_instances(call: Call, asked: StopInstances) -> Document:
    changes = []
    for instance in _authorized(call, asked.instance_id):
        spec = await vms.stop(call.client, instance.name, force=asked.skip_os_shutdown, power_off_late=True)
        changes.append(transition(instance.id, instance_state(instance), instance_state(instance._replace(spec=spec))))
    return {"instancesSet": changes}


async def reboot_instances(call: Call, asked: Instances) -> Document:
    instances = _authorized(call, [name for name in asked.instance_id if name not in call.view.terminated])
    for instance in instances:
        if (state := instance_state(instance)) in ("stopping", "stopped"):
            raise Ec2Error("IncorrectInstanceState", f"{instance.id} is {state}, so it cannot be rebooted")
    for instance in instances:
        await vms.restart(call.client, instance.name, power_off_late=True)
    return {"return": True}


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
        check_fits(call, replace(instance.spec, cpus=cpus, memory_mib=memory_mib))
        await vms.change(call.client, name, cpus=cpus, memory_mib=memory_mib)
        requested = asked.instance_type.value
        await call.update(instance.id, lambda record: replace(record, instance_type=requested))
    elif asked.user_data is not None:
        await _set_user_data(call, instance, decode_user_data(asked.user_data.value))
    elif (check := asked.source_dest_check) is not None:
        if not check.value and not bridge_of(instance.spec.segment):
            raise invalid("SourceDestCheck can be false only on a bridge; on other subnets, use a shared address")
        await call.update(instance.id, lambda record: replace(record, forwards=not check.value))
    elif (protection := asked.disable_api_termination) is not None:
        await set_protection(call, instance, protected=protection.value)
    elif asked.group_id is not None:
        await call.associate(lambda topology: with_member(topology, name, groups))
    elif asked.block_device_mapping is not None:
        await _set_retention(call, instance, asked.block_device_mapping)
    return {"return": True}


async def _set_user_data(call: Call, instance: Instance, text: str) -> None:
    """Store user data without running it, as EC2 does: a script that begins with mkfs must not meet the old disks."""
    if not instance.spec.cloud_init and instance.vm.highest_generation:
        if not text:
            return
        problem = f"{instance.id} has booted without cloud-init data, so its guest would run this as a first boot"
        raise Ec2Error("OperationNotPermitted", f"{problem}; if that is intended, use `plasma vm set --cloud-init`")
    await vms.change(call.client, instance.name, user_data=text)


async def _set_retention(call: Call, instance: Instance, changes: Sequence[DeviceChange]) -> None:
    """Change all volumes or none, so that a refused request cannot mark one for deletion."""
    attached = filter(None, (attachment_of(call, name) for name in call.view.disks_of(instance)))
    volumes = {it["device"]: it["volumeId"] for it in attached}
    records: dict[str, Record | None] = {}
    for change in changes:
        name = volumes.get(change.device_name)
        if name is None or change.ebs.volume_id not in ("", name):
            raise invalid(f"{instance.id} has no such volume at {change.device_name}")
        if change.device_name == ROOT_DEVICE and not change.ebs.delete_on_termination:
            raise invalid("DeleteOnTermination must be true for the root volume")
        keep = not change.ebs.delete_on_termination
        records[name] = replace(call.view.record(name), device=change.device_name, keep=keep)
    if not (await call.client.txn(call.replacing(records))).succeeded:
        raise vms.Busy(f"a volume of {instance.id} was changed by another request", hint="try again")
