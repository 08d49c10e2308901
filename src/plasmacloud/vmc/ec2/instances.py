"""Describes VMs as instances, with their states, attributes and first NIC."""

import base64
import time
from collections.abc import Mapping
from typing import Final, Literal

from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.ec2.call import TERMINATED_S, Call
from plasmacloud.vmc.ec2.instance_tags import instances_with_tag, tags_of
from plasmacloud.vmc.ec2.instance_types import type_of
from plasmacloud.vmc.ec2.lazy_mapping import LazyMapping, candidates_of, mapped
from plasmacloud.vmc.ec2.listing import Listing, completed, exact_values, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters, timestamp
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.tags import tag_set
from plasmacloud.vmc.ec2.termination_protection import is_protected
from plasmacloud.vmc.ec2.view import Instance, find
from plasmacloud.vmc.ec2.volumes import ROOT_DEVICE, attachment_of
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.network_names import ip_address, nics_of
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service.vm_state import health_of, reason_of, state_of

_CODES: Final = {"pending": 0, "running": 16, "shutting-down": 32, "terminated": 48, "stopping": 64, "stopped": 80}
_BY_USER: Final = ("", Cause.LAUNCHED.value, Cause.STARTED.value, Cause.NOT_STARTED.value)
_FILTERS: Final = filter_paths("""
    instance-id image-id instance-type key-name client-token subnet-id vpc-id private-ip-address ip-address architecture
    instance-state-name=instanceState.name instance-state-code=instanceState.code
    availability-zone=placement.availabilityZone placement-group-name=placement.groupName
    instance.group-id=groupSet.groupId instance.group-name=groupSet.groupName
    block-device-mapping.volume-id=blockDeviceMapping.ebs.volumeId
    network-interface.network-interface-id=networkInterfaceSet.networkInterfaceId
""")
_STATUS_FILTERS: Final = filter_paths("""
    availability-zone instance-state-name=instanceState.name instance-state-code=instanceState.code
    instance-status.status=instanceStatus.status system-status.status=systemStatus.status
""")
_NIC_FILTERS: Final = filter_paths("""
    network-interface-id subnet-id vpc-id description status mac-address private-ip-address
    group-id=groupSet.groupId group-name=groupSet.groupName attachment.instance-id=attachment.instanceId
""")


class DescribeInstances(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeInstances."""

    instance_id: tuple[str, ...] = ()


class DescribeInstanceStatus(DescribeInstances, frozen=True, kw_only=True):
    """The parameters of DescribeInstanceStatus."""

    include_all_instances: bool = False


class DescribeNetworkInterfaces(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeNetworkInterfaces."""

    network_interface_id: tuple[str, ...] = ()


class DescribeInstanceAttribute(Parameters, frozen=True, kw_only=True):
    """The parameters of DescribeInstanceAttribute."""

    instance_id: str
    attribute: Literal[
        "blockDeviceMapping",
        "disableApiStop",
        "disableApiTermination",
        "ebsOptimized",
        "groupSet",
        "instanceInitiatedShutdownBehavior",
        "instanceType",
        "rootDeviceName",
        "sourceDestCheck",
        "userData",
    ]


def instance_state(instance: Instance) -> str:
    """Return a VM's state in EC2's terms. It stays ``running`` during a failover, a migration or a reboot."""
    spec, owner = instance.spec, instance.vm.owner
    at_rest = owner is None or owner.phase in (Phase.STOPPED, Phase.FAILED)
    if instance.is_ending:
        return "shutting-down"
    if not spec.running:
        return "stopped" if at_rest else "stopping"
    if owner is None or owner.uuid != spec.uuid:
        return "pending"
    if at_rest:
        return "pending" if spec.starts > owner.starts else "stopped"
    has_run = owner.phase in (Phase.RUNNING, Phase.MIGRATING, Phase.STOPPING) or owner.cause not in _BY_USER
    return "running" if has_run else "pending"


def state_document(state: str) -> Document:
    return {"code": _CODES[state], "name": state}


def transition(name: str, before: str, after: str) -> Document:
    return {"instanceId": name, "previousState": state_document(before), "currentState": state_document(after)}


def instance_documents(call: Call) -> Mapping[str, Document]:
    """Describe the project's instances, including those that were terminated recently. See `completed`."""
    view, now_s = call.view, time.time()

    def build(name: str) -> Document | None:
        if instance := view.instances.get(name):
            return _instance(call, instance)
        record = view.terminated.get(name)
        return _terminated(call, name, record) if record and now_s - (record.ended_s or now_s) <= TERMINATED_S else None

    return LazyMapping(view.instance_ids, build)


def _reservation_id(call: Call, instance: Document) -> str:
    name: str = instance["instanceId"]
    return (call.view.record(name).launched_with or name).replace("i-", "r-")


def reservation(call: Call, instances: list[Document]) -> Document:
    reservation_id = _reservation_id(call, instances[0])
    return {"reservationId": reservation_id, "ownerId": call.project, "groupSet": [], "instancesSet": instances}


def groups_of(call: Call, instance: Instance) -> list[Document]:
    names = call.view.network.topology.groups_of(instance.name)
    return [{"groupId": call.view.id_of("group", name), "groupName": call.view.group_name(name)} for name in names]


def interface_id(instance: Instance) -> str:
    return instance.id.replace("i-", "eni-")


def _terminated(call: Call, name: str, record: Record) -> Document:
    return {
        "instanceId": name,
        "imageId": record.image,
        "instanceType": record.instance_type,
        "instanceState": state_document("terminated"),
        "keyName": record.key_name or None,
        "clientToken": record.client_token,
        "launchTime": lambda: timestamp(record.created_s),
        "placement": {"availabilityZone": call.zone, "groupName": "", "tenancy": "default"},
        "monitoring": {"state": "disabled"},
        "enclaveOptions": {"enabled": False},
        "metadataOptions": {"state": "applied", **record.metadata_options} if record.metadata_options else None,
        "architecture": "x86_64",
        "virtualizationType": "hvm",
        "rootDeviceType": "ebs",
        "rootDeviceName": ROOT_DEVICE,
        "ebsOptimized": False,
        "privateDnsName": "",
        "dnsName": "",
        "groupSet": [],
        "blockDeviceMapping": [],
        "networkInterfaceSet": [],
        "tagSet": lambda: tag_set(record.tags),
    }


def _instance(call: Call, instance: Instance) -> Document:
    view, spec, record = call.view, instance.spec, call.view.record(instance.id)
    interfaces: list[Document | None] = []

    def nic() -> Document:
        interfaces[:] = interfaces or [_interface(call, instance)]
        return interfaces[0] or {}

    def reason() -> Document | None:
        text = reason_of(instance.vm, view.inventory)
        return {"code": "Server.Status", "message": text} if text else None

    def devices() -> list[Document]:
        attached = filter(None, (attachment_of(call, name) for name in view.volumes_of(instance.id)))
        return [{"deviceName": it["device"], "ebs": it | {"device": None, "instanceId": None}} for it in attached]

    return _terminated(call, instance.id, record) | {
        "imageId": lambda: record.image or short_name(spec.declared_image),
        "instanceType": lambda: type_of(spec.cpus, spec.memory_mib, record.instance_type),
        "instanceState": state_document(instance_state(instance)),
        "stateReason": reason,
        "launchTime": lambda: timestamp(spec.created_ns / 1e9),
        "placement": {
            "availabilityZone": call.zone,
            "groupName": view.placement_group_of(spec),
            "tenancy": "default",
        },
        "cpuOptions": {"coreCount": spec.cpus, "threadsPerCore": 1},
        "privateDnsName": short_name(spec.name),
        "privateIpAddress": lambda: nic().get("privateIpAddress"),
        "ipAddress": lambda: (nic().get("association") or {}).get("publicIp"),
        "subnetId": lambda: nic().get("subnetId"),
        "vpcId": view.vpc_id,
        "sourceDestCheck": not record.forwards,
        "tagSet": lambda: tag_set(tags_of(view, instance)),
        "groupSet": lambda: groups_of(call, instance),
        "networkInterfaceSet": lambda: [nic()] if nic() else [],
        "blockDeviceMapping": devices,
    }


def _interface(call: Call, instance: Instance) -> Document | None:
    """Describe the first NIC. It has no subnet on a network without addresses of its own."""
    spec = instance.spec
    nic = next((nic for nic in nics_of(spec) if not nic.slot), None)
    if nic is None:
        return None
    floating = next((it for it in call.view.network.topology.floating.values() if it.to == spec.name), None)
    return {
        "networkInterfaceId": interface_id(instance),
        "subnetId": call.view.subnet_of(spec) or None,
        "vpcId": call.view.vpc_id,
        "ownerId": call.project,
        "description": "",
        "interfaceType": "interface",
        "tagSet": [],
        "status": "in-use",
        "macAddress": nic.mac_address(spec.uuid),
        "privateIpAddress": ip_address(spec) or next(iter(instance.vm.guest.addresses), None),
        "sourceDestCheck": not call.view.record(instance.id).forwards,
        "groupSet": groups_of(call, instance),
        "association": floating and {"publicIp": floating.address, "ipOwnerId": call.project},
        "attachment": {
            "attachmentId": instance.id.replace("i-", "eni-attach-"),
            "instanceId": instance.id,
            "deviceIndex": 0,
            "status": "attached",
            "deleteOnTermination": True,
        },
    }


async def describe_instances(call: Call, asked: DescribeInstances) -> Document:
    among = exact_values(asked, "instance-id")
    for name in (each.name for each in asked.filter if each.name.startswith("tag:")):
        if among is None and (values := exact_values(asked, name)):
            among = instances_with_tag(call.view, name.removeprefix("tag:"), values)
    page, token = select(asked, "instance", instance_documents(call), asked.instance_id, _FILTERS, among)
    launches: dict[str, list[Document]] = {}
    for instance in page:
        launches.setdefault(_reservation_id(call, instance), []).append(instance)
    return {"reservationSet": [reservation(call, instances) for instances in launches.values()], "nextToken": token}


async def describe_network_interfaces(call: Call, asked: DescribeNetworkInterfaces) -> Document:
    def build(name: str) -> Document | None:
        instance = call.view.instances.get(name.replace("eni-", "i-"))
        return instance and _interface(call, instance)

    ids = asked.network_interface_id or exact_values(asked, "network-interface-id")
    owners = exact_values(asked, "attachment.instance-id") or candidates_of(call.view.instances)
    names = ids or [name.replace("i-", "eni-") for name in owners]
    documents = LazyMapping({name for name in names if name.startswith("eni-")}, build)
    page, token = select(asked, "network-interface", documents, asked.network_interface_id, _NIC_FILTERS)
    return {"networkInterfaceSet": page, "nextToken": token}


async def describe_instance_status(call: Call, asked: DescribeInstanceStatus) -> Document:
    instances = instance_documents(call)
    documents = mapped(instances, lambda name: _status(call, name, instances[name]["instanceState"]))
    page, token = select(asked, "instance", documents, asked.instance_id, _STATUS_FILTERS)
    shown = [it for it in page if asked.include_all_instances or it["instanceState"]["name"] == "running"]
    return {"instanceStatusSet": shown, "nextToken": token}


def _status(call: Call, name: str, state: Document) -> Document:
    """The system status says whether a host runs the guest now, and the instance status adds its health check."""
    system = guest = "not-applicable"
    if state["name"] == "running":
        vm, inventory = call.view.instances[name].vm, call.view.inventory
        system = "ok" if state_of(vm, inventory) in ("running", "migrating") else "impaired"
        guest = {"starting": "initializing", "unhealthy": "impaired"}.get(health_of(vm, inventory), system)
    return {
        "instanceId": name,
        "availabilityZone": call.zone,
        "instanceState": state,
        "systemStatus": {"status": system},
        "instanceStatus": {"status": guest},
    }


async def describe_instance_attribute(call: Call, asked: DescribeInstanceAttribute) -> Document:
    instance = find("instance", call.view.instances, asked.instance_id)
    values = completed(_instance(call, instance)) | {
        "disableApiStop": False,
        "disableApiTermination": is_protected(call, instance),
        "instanceInitiatedShutdownBehavior": "stop",
        "userData": None,
    }
    if asked.attribute == "userData" and instance.spec.cloud_init:
        seed = await stored_seed(call.client, instance.spec)
        if seed is not None and seed.user_data:
            call.require("vm.read-cloud-init", instance.name)
            values["userData"] = base64.b64encode(seed.user_data.encode()).decode()
    value = values[asked.attribute]
    return {"instanceId": instance.id, asked.attribute: value if isinstance(value, list) else {"value": value}}
