"""The record of the RBD images that belong to no disk: the pool's VM images, and the uploads of restores and imports.

It is one object in Ceph, which all servers change by compare-and-swap. An RBD image is listed as a draft before it is
created, and as garbage until it is deleted, so an interruption leaks nothing.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.storage.rbd.data.calls import call
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage, SavedVolume
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.objects import Revised, decode_object, revise
from plasmacloud.vmc.storage.shared.ceph.owned_images import planned_image
from plasmacloud.vmc.storage.shared.images.catalog import Content, ImageSummary, swap_entry
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused
from plasmacloud.vmc.storage.shared.workers import in_thread

BASE_SNAPSHOT: Final = "base"
_OBJECT: Final = "library"


class StoredImage(msgspec.Struct, frozen=True, kw_only=True):
    """A VM image. Volumes are clones of the `BASE_SNAPSHOT` of ``base``, which never changes."""

    info: ImageInfo
    base: RbdImage
    file: RbdImage  # the imported file, for backups; it is ``base`` if that file is raw
    ending: str
    version: str
    quota_bytes: int
    unbootable: str = ""

    @property
    def content(self) -> Content:
        return Content(self.version, self.info.name + self.ending, self.quota_bytes)


class Draft(msgspec.Struct, frozen=True, kw_only=True):
    """RBD images that a server writes. A complete one is an upload, which stays while a snapshot record names it."""

    server: str
    images: dict[str, RbdImage]
    image_name: str = ""  # of the VM image that it will become
    is_complete: bool = False


class LibraryRecord(Revised, msgspec.Struct, frozen=True, kw_only=True):
    """The content of the object."""

    images: dict[str, StoredImage] = {}
    drafts: dict[str, Draft] = {}  # by ID, which for an upload is that of its snapshot
    garbage: tuple[RbdImage, ...] = ()

    @property
    def summaries(self) -> dict[str, ImageSummary]:
        return {
            name: ImageSummary(it.info, it.base.size_bytes, it.unbootable) for name, it in sorted(self.images.items())
        }

    def find(self, name: str) -> StoredImage | None:
        """Return an image by its name, with or without the suffix of its format."""
        return self.images.get(name) or next((it for key, it in self.images.items() if key + it.ending == name), None)

    def draft(self, draft_id: str) -> Draft:
        """Return a draft, or raise `ImageRefused`."""
        if draft_id not in self.drafts:
            raise ImageRefused("the uploaded data has been discarded", hint="try again")
        return self.drafts[draft_id]

    def without_draft(self, draft_id: str, *, discard: bool = True) -> "LibraryRecord":
        drafts = dict(self.drafts)
        draft = drafts.pop(draft_id, None)
        return replace(
            self, drafts=drafts, garbage=(*self.garbage, *(draft.images.values() if draft and discard else ()))
        )

    def without_image(self, name: str) -> "LibraryRecord":
        images = dict(self.images)
        image = images.pop(name, None)
        return replace(self, images=images, garbage=(*self.garbage, *({image.base, image.file} if image else ())))


def read_library(ceph: Ceph) -> LibraryRecord:
    """Return the record. Blocks, and raises `PlasmaError`."""
    return decode_object(_OBJECT, ceph.read(_OBJECT), LibraryRecord)


def uploaded_volumes(ceph: Ceph, snapshot_id: str) -> dict[str, SavedVolume]:
    """Return the volumes of an upload. Blocks, and raises `PlasmaError`."""
    return {volume: SavedVolume(image) for volume, image in read_library(ceph).draft(snapshot_id).images.items()}


class Library:
    """One server's access to the record. ``changed`` is called when cleanup may be due. Methods raise `PlasmaError`."""

    def __init__(self, pool: RbdPool, changed: Callable[[], None]) -> None:
        self.record = LibraryRecord()
        """The record as of this server's last access."""
        self.active_drafts: set[str] = set()
        self.catalog_prefix = f"{IMAGES}{pool.config.name}/"
        self._pool, self._changed = pool, changed

    async def read(self) -> LibraryRecord:
        return self._remember(await in_thread(read_library, self._pool.ceph))

    async def update(self, change: Callable[[LibraryRecord], LibraryRecord]) -> LibraryRecord:
        """Apply a change atomically. ``change`` may be called repeatedly, in another thread."""
        record = await call(revise, self._pool.ceph, _OBJECT, LibraryRecord, change)
        self._changed()
        return self._remember(record)

    async def reconcile_catalog(self) -> None:
        """Make the entries in the store agree with Ceph.

        The entries are read first, so one that an import has published belongs to a draft or an image in the record.
        """
        client, prefix = self._pool.client, self.catalog_prefix
        entries = {kv.key.decode().removeprefix(prefix): kv for kv in await client.get(prefix, prefix=True)}
        record = await self.read()
        for name in {*entries, *record.images} - {draft.image_name for draft in record.drafts.values()}:
            content = record.images[name].content if name in record.images else Content()
            await swap_entry(client, prefix + name, entries.get(name), content)

    @contextlib.asynccontextmanager
    async def drafting(
        self, draft_id: str, parts: Iterable[str], image_name: str = ""
    ) -> AsyncIterator[dict[str, RbdImage]]:
        """Yield an image to create for each part. They are safe from cleanup until the block ends."""
        label = f"image.{image_name}" if image_name else f"upload.{draft_id}"
        images = {part: planned_image(self._pool.config.namespace, label) for part in parts}
        draft = Draft(server=self._pool.server, images=images, image_name=image_name)
        taken = ImageRefused(f"there is already a snapshot with the ID {draft_id}")

        def add(record: LibraryRecord) -> LibraryRecord:
            if draft_id in record.drafts:
                raise taken
            return replace(record, drafts=record.drafts | {draft_id: draft})

        if draft_id in self.active_drafts:
            raise taken
        self.active_drafts.add(draft_id)
        try:
            await self.update(add)
            yield images
        finally:
            self.active_drafts.remove(draft_id)
            self._changed()

    def _remember(self, record: LibraryRecord) -> LibraryRecord:
        self.record = max(self.record, record, key=lambda each: each.revision)
        return record
