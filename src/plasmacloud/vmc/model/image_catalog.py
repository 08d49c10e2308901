"""The catalog of a pool's images, from which storage servers learn which images they lack."""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue

IMAGES: Final = store_keys.IMAGES
"""The prefix of the keys ``POOL/NAME``. Only the pool's servers change an entry's content."""
_REMEMBERED: Final = 20


class CatalogEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The current version of an image. The entry outlives the image, so that an offline server deletes it later."""

    version: str  # the SHA-256 of the file, or a unique ID; empty if the image is deleted
    file: str = ""  # the file name
    replaced: tuple[str, ...] = ()  # earlier versions, newest first
    size_bytes: int = 0  # what counts against the disk quota of its project
    created_s: float = 0.0  # when this version was published; 0 if a release up to 0.3.0 did that
    cloud_init: bool = False  # whether its VMs get a cloud-init disk even without cloud-init settings
    shared: bool | None = None  # whether all projects may use it; None if a release up to 0.7.0 has published it


def next_entry(
    before: CatalogEntry | None,
    version: str,
    file: str,
    size_bytes: int = 0,
    now_s: float = 0.0,
    cloud_init: bool | None = None,
) -> CatalogEntry:
    """Return the entry that makes ``version`` the current one. Only a replaced image stays shared."""
    earlier = () if before is None else (before.version, *before.replaced)
    replaced = tuple(each for each in earlier if each not in ("", version))
    created_s = before.created_s if before is not None and before.version == version else now_s
    if cloud_init is None:
        cloud_init = bool(version and before and before.cloud_init)
    return CatalogEntry(
        version=version,
        file=file,
        replaced=replaced[:_REMEMBERED],
        size_bytes=size_bytes,
        created_s=created_s,
        cloud_init=cloud_init,
        shared=before.shared if version and before is not None and before.version else False,
    )


def decode_entry(stored: KeyValue | None) -> CatalogEntry | None:
    return decode_or_none(stored, CatalogEntry)
