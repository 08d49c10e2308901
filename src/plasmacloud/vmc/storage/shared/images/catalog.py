"""How any pool names its images, lists them, and describes them in the store, where launches and quotas read them."""

import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.client import Client, KeyValue, Txn
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.guests import linux
from plasmacloud.guests.linux import recipes
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.model.image_catalog import decode_entry, next_entry
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.storage.shared.images.allowance import read_allowance
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_image_head
from plasmacloud.vmc.storage.shared.images.formats import ENDINGS
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused, check_image_name
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN, BUILT_IN_NAMES

_SYSTEM_IMAGE_BYTES: Final = 64 << 20
"""A larger file can hold a whole system, whose VM gets `_SYSTEM_MEMORY_MIB` by default."""
_SYSTEM_MEMORY_MIB: Final = 1024
_ATTEMPTS: Final = 30


class ImageSummary(NamedTuple):
    """What a pool knows about an image that is not built in."""

    info: ImageInfo
    disk_bytes: int = 0  # of a disk that is created from it, or 0 if that is unknown
    unbootable: str = ""  # why it cannot be a root disk, and what to do about that


def summarize(info: ImageInfo, disk_bytes: int, head: bytes, subject: str) -> ImageSummary:
    """Complete ``info`` with the result of the boot check on the first sectors of the image's disk."""
    is_iso = info.format == "iso"
    try:
        return ImageSummary(replace(info, needs_uefi=check_image_head(head, subject, is_iso=is_iso)), disk_bytes)
    except UnbootableImageError as error:
        unbootable = f"{error}; {error.hint}"
        return ImageSummary(info if is_iso else replace(info, problem=unbootable), disk_bytes, unbootable)


def listing(images: Mapping[str, ImageSummary]) -> tuple[ImageInfo, ...]:
    """Return the built-in images, followed by these."""
    built_in = {name: ImageInfo(name=name, format="built in") for name in BUILT_IN_NAMES}
    return tuple((built_in | {name: image.info for name, image in images.items()}).values())


def with_images(record: PoolRecord, images: Mapping[str, ImageSummary]) -> PoolRecord:
    """Return the pool's record with everything that it says about images."""
    listed, minimum_mib = listing(images), dict[str, int]()
    sizes = {name: size_bytes for name, (_, size_bytes) in BUILT_IN.items()}
    if linux.IMAGE not in images:
        sizes[linux.IMAGE], minimum_mib[linux.IMAGE] = recipes.DATA_OFFSET + recipes.DATA_BYTES, linux.MEMORY_MIB
    systems = [image.name for image in listed if image.file_bytes > _SYSTEM_IMAGE_BYTES]
    return replace(
        record,
        images=tuple(image.name for image in listed),
        isos=tuple(image.name for image in listed if image.format == "iso"),
        uefi_only=tuple(image.name for image in listed if image.needs_uefi),
        unbootable={name: image.unbootable for name, image in images.items() if image.unbootable},
        image_bytes=sizes | {name: image.disk_bytes for name, image in images.items() if image.disk_bytes},
        min_memory_mib=minimum_mib,
        default_memory_mib=minimum_mib | dict.fromkeys(systems, _SYSTEM_MEMORY_MIB),
    )


def check_new_name(name: str, is_taken: Callable[[], bool]) -> None:
    """Raise `ImageRefused` unless a new image may have this name. ``is_taken`` is asked only about a valid one."""
    if short_name(check_image_name(name)).endswith(ENDINGS):  # It could be mistaken for the file of another image.
        raise ImageRefused(f"{name!r} is the name of a file", hint="name the image without a suffix")
    if name in BUILT_IN:
        raise ImageRefused(f"the image {name} is built in", hint="choose another name")
    if is_taken():
        raise ImageRefused(f"the image {name!r} already exists", hint="pass --replace, or choose another name")


class Content(NamedTuple):
    """What a `CatalogEntry` says about the current version. The defaults describe a deleted image."""

    version: str = ""
    file: str = ""
    size_bytes: int = 0
    cloud_init: bool | None = None  # None keeps the entry's value


async def publish_entry(client: Client, key: str, content: Content) -> None:
    """Write an image's entry, unless a new version would exceed its project's quota. Raises `PlasmaError`."""
    for _ in range(_ATTEMPTS):
        stored, txn = (await client.get(key)).first, None
        if content.version:
            allowance = await read_allowance(client, key)
            allowance.check(content.size_bytes)
            txn = allowance.txn
        if await swap_entry(client, key, stored, content, txn):
            return
    raise ImageRefused(f"the image {key.rpartition('/')[2]!r} is being changed by another request", hint="try again")


async def swap_entry(
    client: Client, key: str, stored: KeyValue | None, content: Content, txn: Txn | None = None
) -> bool:
    """Give an entry this content if it is still as ``stored``, and return whether it was. Raises `PlasmaError`."""
    before = decode_entry(stored)
    entry = next_entry(before, content.version, content.file, content.size_bytes, time.time(), content.cloud_init)
    return entry == before or await swap_record(client, key, stored, entry, txn)
