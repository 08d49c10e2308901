"""Maps the snapshots of VMs to volume snapshots.

A snapshot always holds all disks of its VM. Its record says which of them it stands for; by default, the root disk.
"""

import time
from typing import Annotated, Final

from msgspec import Meta

from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.lazy_mapping import mapped
from plasmacloud.vmc.ec2.listing import Listing, exact_values, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters, timestamp
from plasmacloud.vmc.ec2.records import Record, random_id
from plasmacloud.vmc.ec2.retained_volumes import delete_empty_holders
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.ec2.view import JOB, find
from plasmacloud.vmc.ec2.volumes import in_gib
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.snapshots import operations
from plasmacloud.vmc.service.snapshots.undo import trash_snapshot

_FILTERS: Final = filter_paths("snapshot-id volume-id volume-size status description owner-id encrypted")


class DescribeSnapshots(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeSnapshots."""

    snapshot_id: tuple[str, ...] = ()
    owner: tuple[str, ...] = ()


class CreateSnapshot(Tagged, frozen=True, kw_only=True):
    """The parameters of CreateSnapshot."""

    volume_id: str
    description: Annotated[str, Meta(max_length=255)] = ""


class DeleteSnapshot(Parameters, frozen=True, kw_only=True):
    """The parameters of DeleteSnapshot."""

    snapshot_id: str


def _snapshot(call: Call, name: str) -> Document:
    (instance, stored), record = call.view.snapshots[name], call.view.record(name)
    if JOB + name in call.view.records or (stored is not None and not stored.sizes):
        status, problem = "pending", None
    elif stored is not None and stored.holders:
        status, problem = "completed", None
    else:
        status, problem = "error", record.problem or "no storage server has the snapshot"
    volume_id, disk = next(
        (it for it in call.view.disks_of(instance).items() if it[1].name == record.disk), (None, None)
    )
    sizes = {} if stored is None else stored.sizes
    return {
        "snapshotId": name,
        "volumeId": record.name or volume_id,
        "status": status,
        "statusMessage": problem,
        "progress": "100%" if status == "completed" else "0%",
        "startTime": timestamp(record.created_s or (stored.created_ns / 1e9 if stored else 0)),
        "ownerId": call.project,
        "volumeSize": in_gib(
            sizes.get(ROOT if record.disk == ROOT_DISK else record.disk) or (disk and disk.size_bytes) or 0
        ),
        "description": record.description if stored is None else stored.description,
        "encrypted": False,
        "storageTier": "standard",
        "tagSet": tag_set(record.tags),
    }


async def describe_snapshots(call: Call, asked: DescribeSnapshots) -> Document:
    documents = mapped(call.view.snapshots, lambda name: _snapshot(call, name))
    page, token = select(asked, "snapshot", documents, asked.snapshot_id, _FILTERS, exact_values(asked, "snapshot-id"))
    is_owner = not asked.owner or {"self", call.project} & {*asked.owner}
    return {"snapshotSet": page, "nextToken": token} if is_owner else {"snapshotSet": []}


async def create_snapshot(call: Call, asked: CreateSnapshot) -> Document:
    instance, disk = find("volume", call.view.volumes, asked.volume_id)
    tags, name = asked.tags_for("snapshot"), random_id("snap")
    call.authorize(instance.name if instance else call.qualify(asked.volume_id))
    if instance is None or disk is None:
        raise Ec2Error("OperationNotPermitted", f"{asked.volume_id} was never attached, so it has no data yet")
    record = Record(
        tags=tags,
        name=asked.volume_id,
        description=asked.description,
        created_s=time.time(),
        vm=instance.spec.uuid,
        disk=disk.name,
    )

    async def take() -> None:
        status = await operations.create_snapshot(
            call.client, instance.name, name, call.pool_tls, description=asked.description
        )
        if disk.name not in status.disks:
            await operations.delete_snapshot(call.client, instance.name, name)
            raise Ec2Error("IncorrectState", f"{asked.volume_id} has no data until {instance.id} has run with it")

    await call.jobs.run(call, name, record, take)
    find("snapshot", (await call.refresh()).snapshots, name)
    return _snapshot(call, name)


async def delete_snapshot(call: Call, asked: DeleteSnapshot) -> Document:
    view, name = call.view, asked.snapshot_id
    instance, stored = find("snapshot", view.snapshots, name)
    call.authorize(instance.name)
    if JOB + name in view.records:
        raise Ec2Error("IncorrectState", f"{name} is still being taken")
    for volume_id, volume in view.volumes.items():
        if volume.disk is None and view.record(volume_id).snapshot == name:
            raise Ec2Error("InvalidSnapshot.InUse", f"{volume_id} gets its data from {name} when it is first attached")
    if stored is not None:
        purge = f"`plasma vm snapshot delete {instance.name} {stored.name} --purge`"
        await trash_snapshot(call.client, instance.name, stored.name, purge)
    await call.client.txn(call.storing({name: None}))
    await delete_empty_holders(call)
    return {"return": True}
