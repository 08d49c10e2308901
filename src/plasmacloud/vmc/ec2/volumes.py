"""Maps the disks of VMs to volumes.

A disk belongs to its VM's volume group, which is replicated and fails over as a whole. So a new volume is only a
record. It becomes a disk when it is first attached. `retained_volumes` moves it between instances.
"""

import contextlib
import time
from functools import partial
from typing import Annotated, Final, Literal

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.base.waiting import Polling
from plasmacloud.client import Txn
from plasmacloud.vmc.ec2.call import Call, ClientToken
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.lazy_mapping import mapped
from plasmacloud.vmc.ec2.listing import Listing, completed, exact_values, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Off, Parameters, timestamp
from plasmacloud.vmc.ec2.records import Record, random_id
from plasmacloud.vmc.ec2.retained_volumes import delete_empty_holders, taking_disk
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.ec2.view import Volume, find
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.service import vm_devices, vms
from plasmacloud.vmc.service.snapshots.operations import volume_named
from plasmacloud.vmc.service.vms.writes import join_transactions

GIB: Final = 1 << 30
ROOT_DEVICE: Final = "/dev/vda"
ROOT_DEVICES: Final = (ROOT_DEVICE, "/dev/sda1", "/dev/xvda")
_RELEASE_S: Final = 30.0
_POLL_S: Final = 0.5

SizeGib = Annotated[int, Meta(ge=0, le=65_536)]
VolumeType = Literal["standard", "gp2", "gp3"]
"""The general-purpose types. All are ordinary disks of the pool, so a request for IOPS or throughput is refused."""
Device = Annotated[str, Meta(pattern=r"^(/dev/)?(sd|vd|xvd)[a-z]{1,2}[0-9]?$")]

_FILTERS: Final = filter_paths("""
    volume-id size snapshot-id status volume-type availability-zone encrypted
    attachment.instance-id=attachmentSet.instanceId attachment.device=attachmentSet.device
    attachment.status=attachmentSet.status attachment.delete-on-termination=attachmentSet.deleteOnTermination
""")


class DescribeVolumes(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeVolumes and DescribeVolumesModifications."""

    volume_id: tuple[str, ...] = ()


class CreateVolume(Tagged, frozen=True, kw_only=True):
    """The parameters of CreateVolume."""

    availability_zone: str = ""
    size: SizeGib = 0
    snapshot_id: str = ""
    client_token: ClientToken = ""
    volume_type: VolumeType = "standard"
    encrypted: Off = "false"
    multi_attach_enabled: Off = "false"


class DeleteVolume(Parameters, frozen=True, kw_only=True):
    """The parameters of DeleteVolume."""

    volume_id: str


class ModifyVolume(DeleteVolume, frozen=True, kw_only=True):
    """The parameters of ModifyVolume."""

    size: SizeGib | None = None
    volume_type: VolumeType | None = None


class AttachVolume(DeleteVolume, frozen=True, kw_only=True):
    """The parameters of AttachVolume."""

    instance_id: str
    device: Device


class DetachVolume(DeleteVolume, frozen=True, kw_only=True):
    """The parameters of DetachVolume."""

    instance_id: str = ""
    device: str = ""
    force: bool = False


def in_gib(size_bytes: int) -> int:
    """Round a size up to whole GiB. A disk whose size is not known yet counts as one."""
    return max(-(-size_bytes // GIB), 1)


def attachment_of(call: Call, name: str) -> Document | None:
    """Describe how a volume is attached, or return None if it is not."""
    (instance, disk), record = call.view.volumes[name], call.view.record(name)
    if instance is None or disk is None or disk.state == "detached":
        return None
    return {
        "volumeId": name,
        "instanceId": instance.id,
        "device": ROOT_DEVICE if disk.name == ROOT_DISK else record.device or f"/dev/disk/by-id/virtio-{disk.name}",
        "status": disk.state,
        "attachTime": timestamp(record.created_s or instance.spec.created_ns / 1e9),
        "deleteOnTermination": call.view.ends_with_instance(name),
    }


def snapshot_source(call: Call, snapshot_id: str, size_bytes: int) -> tuple[str, int]:
    """Return the image name and the size for a disk that is created from a snapshot. Raises `Ec2Error`."""
    instance, stored = find("snapshot", call.view.snapshots, snapshot_id)
    call.require("vm.export", instance.name)  # The new disk discloses the VM's data.
    if stored is None or not stored.holders:
        raise Ec2Error("IncorrectState", f"the snapshot {snapshot_id} is not complete")
    volume = volume_named(stored.sizes, call.view.record(snapshot_id).disk, snapshot_id)
    if 0 < size_bytes < stored.sizes[volume]:
        raise invalid(f"a volume from {snapshot_id} needs at least {in_gib(stored.sizes[volume])} GiB")
    return snapshot_image(stored.id, volume), size_bytes or in_gib(stored.sizes[volume]) * GIB


def _size_bytes(call: Call, name: str) -> int:
    disk = call.view.volumes[name].disk
    return call.view.record(name).size_bytes if disk is None else disk.size_bytes or 0


def _volume(call: Call, name: str) -> Document:
    instance, record = call.view.volumes[name].instance, call.view.record(name)
    return {
        "volumeId": name,
        "size": in_gib(_size_bytes(call, name)),
        "snapshotId": record.snapshot,
        "availabilityZone": call.zone,
        "status": lambda: "in-use" if attachment_of(call, name) else "available",
        "createTime": lambda: timestamp(record.created_s or (instance.spec.created_ns / 1e9 if instance else 0)),
        "attachmentSet": lambda: [*filter(None, [attachment_of(call, name)])],
        "volumeType": record.volume_type,
        "encrypted": False,
        "multiAttachEnabled": False,
        "tagSet": tag_set(record.tags),
    }


def _authorized(call: Call, name: str) -> Volume:
    volume = find("volume", call.view.volumes, name)
    call.authorize(volume.instance.name if volume.instance else call.qualify(name))
    return volume


async def _replace_record(call: Call, name: str, record: Record | None) -> None:
    """Change a volume that has no disk, unless a concurrent request has attached it."""
    if not (await call.client.txn(call.replacing({name: record}))).succeeded:
        raise vms.Busy(f"{name} was changed by another request", hint="try again")


async def _wait_for_termination(call: Call, name: str) -> None:
    """Wait a while for the shutdown of a terminated instance that has the volume, which is in use until then."""
    async for _ in Polling(_RELEASE_S, _POLL_S):
        instance = call.view.volumes.get(name, Volume()).instance
        if call.dry_run or instance is None or not instance.is_terminating:
            return
        await call.refresh()


async def describe_volumes(call: Call, asked: DescribeVolumes) -> Document:
    documents, owners = mapped(call.view.volumes, partial(_volume, call)), exact_values(asked, "attachment.instance-id")
    among = (
        [it for owner in owners for it in call.view.volumes_of(owner)] if owners else exact_values(asked, "volume-id")
    )
    page, token = select(asked, "volume", documents, asked.volume_id, _FILTERS, among)
    return {"volumeSet": page, "nextToken": token}


async def create_volume(call: Call, asked: CreateVolume) -> Document:
    call.check_zone(asked.availability_zone)
    size_bytes, name = asked.size * GIB, random_id("vol")
    if asked.snapshot_id:
        _, size_bytes = snapshot_source(call, asked.snapshot_id, size_bytes)
    if not size_bytes:
        raise Ec2Error("MissingParameter", "the parameter Size or SnapshotId is required")
    tags = asked.tags_for("volume")
    record = Record(
        tags=tags,
        created_s=time.time(),
        size_bytes=size_bytes,
        snapshot=asked.snapshot_id,
        keep=True,
        volume_type=asked.volume_type,
    )
    call.authorize()
    await call.sweep()
    if not await call.commit_new(call.creating({name: record}, asked.client_token)):
        name = call.created_before(asked.client_token)
    if not name:
        raise vms.Busy(f"the project {call.project} was changed by another request", hint="try again")
    find("volume", call.view.volumes, name)
    call.about.append(call.qualify(name))
    return completed(_volume(call, name))


async def attach_volume(call: Call, asked: AttachVolume) -> Document:
    await _wait_for_termination(call, asked.volume_id)
    view, name = call.view, asked.volume_id
    instance, (owner, disk), record = (
        view.live_instance(asked.instance_id),
        find("volume", view.volumes, name),
        view.record(name),
    )
    image = snapshot_source(call, record.snapshot, record.size_bytes)[0] if disk is None and record.snapshot else ""
    source = owner if owner is not None and owner.id != instance.id else None
    if source is not None:
        call.require("vm.export", source.name)
        call.require("vm.put", source.name)
    call.authorize(instance.name)
    if source is not None and source.spec.deleted:
        raise Ec2Error("IncorrectState", f"{name} is being deleted")
    if source is not None and source.spec.pool != instance.spec.pool:
        raise Ec2Error("InvalidVolume.ZoneMismatch", f"{name} is in the pool {source.spec.pool}, unlike {instance.id}")
    if attachment_of(call, name):
        raise Ec2Error("VolumeInUse", f"{name} is already attached")
    taken = {it["device"] for other in view.disks_of(instance) if (it := attachment_of(call, other))}
    if asked.device in (*ROOT_DEVICES, *taken):
        raise invalid(f"the device name {asked.device} is in use on {instance.id}")
    is_new, size_bytes = disk is None or source is not None, _size_bytes(call, name)
    disk_name = disk.name if disk and not is_new else name.replace("-", "")  # The guest sees it as the serial number.

    def attached(spec: VmSpec) -> Configuration:
        disks = disks_of(spec)
        wanted = WantedDisk(size_bytes=size_bytes, image=image) if is_new else disks.get(disk_name)
        if wanted is None or (is_new and disk_name in disks) or spec.uuid != instance.spec.uuid:
            raise vms.Busy(f"{instance.id} was changed by another request", hint="try again")
        return Configuration(disks={**disks, disk_name: replace(wanted, attached=True)})

    bound = replace(record, vm=instance.spec.uuid, disk=disk_name, device=asked.device, keep=True)
    taking = taking_disk(call, source, disk.name) if source and disk else contextlib.nullcontext((image, Txn()))
    async with taking as (image, release):
        txn = join_transactions(release, call.replacing({name: bound}))
        await vms.change(call.client, instance.name, configuration=attached, also=lambda _: txn)
    await delete_empty_holders(call)
    await call.refresh()
    return attachment_of(call, name) or {}


async def detach_volume(call: Call, asked: DetachVolume) -> Document:
    instance, disk = _authorized(call, asked.volume_id)
    attachment = attachment_of(call, asked.volume_id)
    if instance is None or disk is None or attachment is None:
        raise Ec2Error("IncorrectState", f"{asked.volume_id} is not attached")
    if asked.instance_id not in ("", instance.id) or asked.device not in ("", attachment["device"]):
        raise Ec2Error("InvalidAttachment.NotFound", f"{asked.volume_id} is at {attachment['device']} of {instance.id}")
    await vm_devices.detach_disk(call.client, instance.name, disk.name)
    if asked.force:
        await _wait_until_detached(call, asked.volume_id)
    return attachment | {"status": "detached" if asked.force else "detaching"}


async def _wait_until_detached(call: Call, name: str) -> None:
    """Fail a forced detachment unless it completes, because a PCI device cannot be taken from an unwilling guest."""
    async for _ in Polling(_RELEASE_S, _POLL_S):
        if not (name in (await call.refresh()).volumes and attachment_of(call, name)):
            return
    problem = f"{name} is still detaching, because the guest has not released it; stop the instance to finish"
    raise Ec2Error("IncorrectState", problem)


async def delete_volume(call: Call, asked: DeleteVolume) -> Document:
    await _wait_for_termination(call, asked.volume_id)
    instance, disk = _authorized(call, asked.volume_id)
    if instance is None or disk is None:
        await _replace_record(call, asked.volume_id, None)
    elif attachment_of(call, asked.volume_id):
        raise Ec2Error("VolumeInUse", f"{asked.volume_id} is attached to {instance.id}")
    else:
        is_exempt = call.view.record(instance.id).termination_only
        try:
            await vm_devices.delete_disk(
                call.client, instance.name, disk.name, call.pool_tls, ignore_protection=is_exempt
            )
        except vms.NoSuchVm:  # Terraform terminates the instance at the same time, which renames its VM.
            holder = (await call.refresh()).holders.get(instance.id)
            if holder is None or holder.name == instance.name:
                raise
            await vm_devices.delete_disk(
                call.client, holder.name, disk.name, call.pool_tls, ignore_protection=is_exempt
            )
        await call.client.txn(call.storing({asked.volume_id: None}))
        await delete_empty_holders(call)
    return {"return": True}


async def modify_volume(call: Call, asked: ModifyVolume) -> Document:
    name = asked.volume_id
    instance, disk = _authorized(call, name)
    before_gib = in_gib(_size_bytes(call, name))
    if asked.size is not None:
        if asked.size < before_gib:
            raise invalid(f"{name} cannot shrink from {before_gib} GiB")
        if instance is None or disk is None:
            await _replace_record(call, name, replace(call.view.record(name), size_bytes=asked.size * GIB))
        else:
            await vm_devices.grow_disk(call.client, instance.name, disk.name, asked.size * GIB)
    if asked.volume_type is not None:
        await call.update(name, lambda record: replace(record, volume_type=asked.volume_type))
    await call.refresh()
    return {"volumeModification": _modification(call, name) | {"originalSize": before_gib}}


async def describe_volumes_modifications(call: Call, asked: DescribeVolumes) -> Document:
    documents = mapped(call.view.volumes, partial(_modification, call))
    page, token = select(asked, "volume", documents, asked.volume_id, filter_paths("volume-id modification-state"))
    return {"volumeModificationSet": page, "nextToken": token}


def _modification(call: Call, name: str) -> Document:
    """Describe a volume's latest size. It is complete unless a running guest has been told of a smaller one."""
    (instance, disk), size_bytes = call.view.volumes[name], _size_bytes(call, name)
    done = True
    if instance and disk and instance.vm.running_devices and (report := instance.vm.current_report) and report.plugged:
        done = report.plugged.sizes.get("" if disk.name == ROOT_DISK else disk.name, size_bytes) >= size_bytes
    return {
        "volumeId": name,
        "modificationState": "completed" if done else "modifying",
        "targetSize": in_gib(size_bytes),
    }
