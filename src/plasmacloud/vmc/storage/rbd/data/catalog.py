"""Describes an RBD pool's images in the store, where launches and quotas read them."""

import contextlib
import time
from typing import Final

import msgspec

from plasmacloud.client import KeyValue, Txn, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.guests import linux
from plasmacloud.guests.linux import recipes
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry, next_entry
from plasmacloud.vmc.model.records import PoolRecord
from plasmacloud.vmc.storage.rbd.data.library import Library, LibraryRecord, StoredImage
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.images.allowance import read_allowance
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused
from plasmacloud.vmc.storage.shared.images.provisioning import BLANK, BUILT_IN, SYSTEM_IMAGE_BYTES, SYSTEM_MEMORY_MIB

BUILT_IN_NAMES: Final = (*BUILT_IN, linux.IMAGE, BLANK)
_ATTEMPTS: Final = 30


def catalog_prefix(pool: RbdPool) -> str:
    return f"{IMAGES}{pool.config.name}/"


def list_images(library: LibraryRecord) -> tuple[ImageInfo, ...]:
    built_in = {name: ImageInfo(name=name, format="built in") for name in BUILT_IN_NAMES}
    return tuple((built_in | {name: library.images[name].info for name in sorted(library.images)}).values())


def with_images(record: PoolRecord, library: LibraryRecord) -> PoolRecord:
    """Return the pool's record with everything that it says about images."""
    images, listed = library.images, list_images(library)
    minimum_mib = {} if linux.IMAGE in images else {linux.IMAGE: linux.MEMORY_MIB}
    sizes = {name: size_bytes for name, (_, size_bytes) in BUILT_IN.items()}
    sizes[linux.IMAGE] = recipes.DATA_OFFSET + recipes.DATA_BYTES
    systems = [image.name for image in listed if image.file_bytes > SYSTEM_IMAGE_BYTES]
    return msgspec.structs.replace(
        record,
        images=tuple(image.name for image in listed),
        isos=tuple(image.name for image in listed if image.format == "iso"),
        uefi_only=tuple(image.name for image in listed if image.needs_uefi),
        unbootable={name: image.unbootable for name, image in images.items() if image.unbootable},
        image_bytes=sizes | {name: image.base.size_bytes for name, image in images.items()},
        min_memory_mib=minimum_mib,
        default_memory_mib=minimum_mib | dict.fromkeys(systems, SYSTEM_MEMORY_MIB),
    )


async def charge_quota(pool: RbdPool, image: StoredImage) -> None:
    """Write the entry of a new image if it fits in its project's quota. Raises `PlasmaError`."""
    key = catalog_prefix(pool) + image.info.name
    for _ in range(_ATTEMPTS):
        stored, allowance = (await pool.client.get(key)).first, await read_allowance(pool.client, key)
        allowance.check(image.quota_bytes)
        if await _swap_entry(pool, key, stored, image, allowance.txn):
            return
    raise ImageRefused(f"the image {image.info.name!r} is being changed by another request", hint="try again")


async def reconcile_catalog(pool: RbdPool, library: Library) -> None:
    """Make the entries agree with Ceph. Raises `PlasmaError`.

    The entries are read first, so one that `charge_quota` has written belongs to a draft or an image in the library.
    """
    prefix = catalog_prefix(pool)
    entries = {kv.key.decode().removeprefix(prefix): kv for kv in await pool.client.get(prefix, prefix=True)}
    record = await library.read()
    for name in {*entries, *record.images} - {draft.image_name for draft in record.drafts.values()}:
        await _swap_entry(pool, prefix + name, entries.get(name), record.images.get(name), Txn())


async def _swap_entry(pool: RbdPool, key: str, stored: KeyValue | None, image: StoredImage | None, txn: Txn) -> bool:
    before = None
    with contextlib.suppress(msgspec.MsgspecError):
        before = None if stored is None else msgspec.json.decode(stored.value, type=CatalogEntry)
    content = ("", "", 0) if image is None else (image.version, image.info.name + image.ending, image.quota_bytes)
    if (entry := next_entry(before, *content, time.time())) == before:
        return True
    unchanged = mod_revision(key) == (0 if stored is None else stored.mod_revision)
    return (await pool.client.txn(txn.when(unchanged).then(put(key, rewrite(stored, entry))))).succeeded
