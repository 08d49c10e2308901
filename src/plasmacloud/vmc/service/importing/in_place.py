"""The part of an import that adopts images which are already in the target pool's storage, instead of copying them."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.waiting import Polling
from plasmacloud.vmc.model.adopted_images import AdoptedImage
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import COPIES, VmSpec
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint, ask
from plasmacloud.vmc.storage.shared.images.protocol import InspectImage

if TYPE_CHECKING:
    from plasmacloud.client import Client

_ADOPTION_S, _POLL_S = 120.0, 0.2
ALL_OR_NONE: Final = "either all disks of a VM are adopted, or all are copied"


class AdoptionPending(PlasmaError):
    """The VM exists, and its pool keeps trying to adopt the images."""

    exit_code = ExitCode.FAILED


async def with_adopted_images(spec: VmSpec, paths: Mapping[str, str], server: ImageEndpoint) -> VmSpec:
    """Return the spec with the images that ``paths`` names by disk, and with their sizes. Raises `PlasmaError`."""
    if ROOT_DISK not in paths or not paths.keys() <= {ROOT_DISK, *(disk.volume for disk in spec.devices.disks)}:
        raise ConfigError(ALL_OR_NONE)
    images = {disk: (await ask(server, InspectImage(name=path))).images[0] for disk, path in paths.items()}
    sources = {AdoptedImage.parse(image.name) for image in images.values()}
    if len(sources) < len(images) or len({source.namespace for source in sources}) > 1:
        raise ConfigError("the disks of a VM must be different RBD images in one namespace")
    volumes = tuple(
        replace(volume, image=image.name, size_bytes=image.file_bytes) if (image := images.get(volume.name)) else volume
        for volume in spec.volumes
    )
    return replace(spec, image=images[ROOT_DISK].name, disk_bytes=images[ROOT_DISK].file_bytes, volumes=volumes)


async def await_adoption(client: "Client", spec: VmSpec) -> None:
    """Wait until the pool has recorded all volumes of a new VM. Raises `AdoptionPending`."""
    async for _ in Polling(_ADOPTION_S, _POLL_S):
        copies = decode_or_none((await client.get(COPIES + spec.disk)).first, Copies)
        if copies is not None and copies.size_bytes and all(each.name in copies.volumes for each in spec.volumes):
            return
    hint = f"do not start or delete the original VM; see `plasma vm show {spec.name}`"
    raise AdoptionPending(f"{spec.name} was created, but its pool has not adopted all its images yet", hint=hint)
