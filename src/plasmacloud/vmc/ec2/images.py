"""Maps the images of pools to AMIs. An image's ID is its name."""

import re
import time
from typing import Annotated, Final, Literal

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.instances import instance_state
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Off, Parameters, timestamp
from plasmacloud.vmc.ec2.records import Record, derived_id, slug
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.ec2.view import JOB, Image, find
from plasmacloud.vmc.ec2.volumes import ROOT_DEVICE
from plasmacloud.vmc.service.image_sharing import is_shared, set_shared
from plasmacloud.vmc.service.requests.image_requests import delete_image
from plasmacloud.vmc.service.snapshots.copies import save_image
from plasmacloud.vmc.storage.shared.images.protocol import check_image_name

_VALID_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_FILTERS: Final = filter_paths("""
    image-id name description architecture virtualization-type root-device-type image-type is-public
    state=imageState owner-id=imageOwnerId
""")


class DescribeImages(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeImages. No image is ever deprecated or disabled."""

    image_id: tuple[str, ...] = ()
    owner: tuple[str, ...] = ()
    include_deprecated: bool = False
    include_disabled: bool = False


class CreateImage(Tagged, frozen=True, kw_only=True):
    """The parameters of CreateImage."""

    instance_id: str
    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9()\[\] ./'@_-]{1,128}$")]
    description: Annotated[str, Meta(max_length=255)] = ""
    no_reboot: bool = False


class DeregisterImage(Parameters, frozen=True, kw_only=True):
    """The parameters of DeregisterImage."""

    image_id: str
    delete_associated_snapshots: Off = "false"


class DescribeImageAttribute(Parameters, frozen=True, kw_only=True):
    """The parameters of DescribeImageAttribute."""

    image_id: str
    attribute: Literal["bootMode", "description", "launchPermission", "productCodes"]


class ImageDescription(Parameters, frozen=True, kw_only=True):
    """The new description of an image."""

    value: Annotated[str, Meta(max_length=255)]


class Everyone(Parameters, frozen=True, kw_only=True):
    """A launch permission. An image is shared with all projects or with none."""

    group: Literal["all"]


class LaunchPermissions(Parameters, frozen=True, kw_only=True):
    """A change of an image's launch permissions."""

    add: tuple[Everyone, ...] = ()
    remove: tuple[Everyone, ...] = ()


class ModifyImageAttribute(Parameters, frozen=True, kw_only=True):
    """The parameters of ModifyImageAttribute."""

    image_id: str
    description: ImageDescription | None = None
    launch_permission: LaunchPermissions = LaunchPermissions()
    attribute: Literal["description", "Description", "launchPermission"] = "description"


def _image(call: Call, name: str) -> Document:
    image, record_id = call.view.images[name], derived_id("ami", name)
    record = call.view.record(record_id)
    problem = record.problem if image.pool is None else image.pool.unbootable.get(image.name)
    state = "pending" if JOB + record_id in call.view.records else "failed" if problem else "available"
    return {
        "imageId": name,
        "name": record.display_name or name,
        "description": record.description,
        "imageLocation": image.name if image.pool is None else f"{image.pool.name}/{image.name}",
        "imageState": state,
        "stateReason": {"code": "Server.Status", "message": problem} if state == "failed" else None,
        "imageOwnerId": project_of(image.name),
        "creationDate": timestamp(call.view.published_s(image) or record.created_s),
        "isPublic": image.pool is not None and is_shared(call.view.stored, image.pool.name, image.name),
        "imageType": "machine",
        "architecture": "x86_64",
        "virtualizationType": "hvm",
        "bootMode": "uefi" if image.pool and image.name in image.pool.uefi_only else "legacy-bios",
        "rootDeviceType": "ebs",
        "rootDeviceName": ROOT_DEVICE,
        "blockDeviceMapping": [
            {"deviceName": ROOT_DEVICE, "ebs": {"deleteOnTermination": True, "volumeType": "standard"}}
        ],
        "tagSet": tag_set(record.tags),
    }


async def describe_images(call: Call, asked: DescribeImages) -> Document:
    owners = {call.project if owner == "self" else owner for owner in asked.owner}
    documents = {name: _image(call, name) for name in call.view.images}
    page, token = select(asked, "image", documents, asked.image_id, _FILTERS)
    return {"imagesSet": [it for it in page if not owners or it["imageOwnerId"] in owners], "nextToken": token}


async def describe_image_attribute(call: Call, asked: DescribeImageAttribute) -> Document:
    find("image", call.view.images, asked.image_id)
    image = _image(call, asked.image_id)
    lists = {"launchPermission": [{"group": "all"}] if image["isPublic"] else [], "productCodes": []}
    value = lists[asked.attribute] if asked.attribute in lists else {"value": image[asked.attribute]}
    return {"imageId": asked.image_id, asked.attribute: value}


async def modify_image_attribute(call: Call, asked: ModifyImageAttribute) -> Document:
    description, permissions = asked.description, asked.launch_permission
    if sum(map(bool, (description, permissions.add, permissions.remove))) != 1:
        raise Ec2Error("InvalidParameterCombination", "give one of Description, LaunchPermission.Add and .Remove")
    image = _own_image(call, asked.image_id)
    if description is not None:
        await call.update(derived_id("ami", asked.image_id), lambda it: replace(it, description=description.value))
    elif image.pool is None:
        raise Ec2Error("InvalidAMIID.Unavailable", f"the image {asked.image_id!r} is not available")
    else:
        await set_shared(call.client, image.pool.name, image.name, shared=bool(permissions.add))
    return {"return": True}


def _own_image(call: Call, image_id: str) -> Image:
    """Authorise a change to an image, which must not be a shared one."""
    image = find("image", call.view.images, image_id)
    call.authorize(image.name)
    if project_of(image.name) != call.project:
        raise Ec2Error("OperationNotPermitted", f"{image_id} is shared by the project {project_of(image.name)}")
    return image


async def create_image(call: Call, asked: CreateImage) -> Document:
    image_id = asked.name if _VALID_ID.fullmatch(asked.name) else derived_id(slug(asked.name, 40) or "ami", asked.name)
    instance, name = call.view.live_instance(asked.instance_id), check_image_name(call.qualify(image_id))
    record = Record(
        tags=asked.tags_for("image", "snapshot"),
        name=image_id,
        display_name="" if image_id == asked.name else asked.name,
        description=asked.description,
        created_s=time.time(),
    )
    call.authorize(instance.name, name)
    if image_id in call.view.images:  # Hiding a shared image would change what existing configurations launch.
        raise Ec2Error("InvalidAMIName.Duplicate", f"the image {asked.name!r} already exists")
    if not asked.no_reboot and instance_state(instance) != "stopped":
        raise invalid(f"NoReboot must be true, or {instance.id} stopped; this server does not reboot it for an image")
    if sum(disk.state != "detached" for disk in call.view.disks_of(instance).values()) > 1:
        raise invalid(f"an image holds only the root volume; detach the other volumes of {instance.id} first")
    await call.jobs.run(
        call, derived_id("ami", image_id), record, lambda: save_image(call.client, instance.name, name, call.pool_tls)
    )
    return {"imageId": image_id}


async def deregister_image(call: Call, asked: DeregisterImage) -> Document:
    image, record_id = _own_image(call, asked.image_id), derived_id("ami", asked.image_id)
    if JOB + record_id in call.view.records:
        raise Ec2Error("IncorrectState", f"{asked.image_id} is still being created")
    if image.pool is not None:
        await delete_image(call.client, image.name, image.pool.name, call.pool_tls, force=False, actor=call.actor)
    await call.client.txn(call.storing({record_id: None}))
    return {"return": True}
