"""Receives an image from a client.

An image gets its final name only when it is complete, matches the announced checksum, and is usable as a disk. A failed
import leaves no file behind.

An import is refused unless every online server has space for the image's data.
"""

import asyncio
import hashlib
from pathlib import Path

from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.units import format_size
from plasmacloud.common.authorization.projects import short_name
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared.images.allowance import ImageAllowance
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.shared.images.formats import ENDINGS, Image, ImageError, recognise
from plasmacloud.vmc.storage.shared.images.protocol import Answer, ImageRefused, ImportImage, check_image_name
from plasmacloud.vmc.storage.shared.images.provisioning import disk_size
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import SYNC_BYTES, sync_path, write_sparse


def check_name_has_no_suffix(name: str) -> None:
    """Raise `ImageRefused` if the name is invalid, or could be mistaken for the file of another image."""
    if short_name(check_image_name(name)).endswith(ENDINGS):
        raise ImageRefused(f"{name!r} is the name of a file", hint="name the image without a suffix")


async def receive_file(
    draft: Path, allowance: ImageAllowance, qemu: Qemu, wanted: ImportImage, session: Session
) -> tuple[Image, str]:
    """Receive an image into a new file and validate it. Return the image and its SHA-256."""
    announced_bytes = 0 if wanted.raw else wanted.size_bytes  # A volume may consist mostly of holes.
    _check_space(draft.parent, announced_bytes)
    counts = int(not wanted.temporary)
    allowance.check(wanted.size_bytes * counts)
    arriving = _IncomingImage(draft)
    await session.respond(Answer(holes=True))
    while data := await session.receive_part():
        _check_space(draft.parent, max(announced_bytes - arriving.size_bytes, len(data)))
        allowance.check((arriving.size_bytes + len(data)) * counts)
        await asyncio.to_thread(arriving.add, data)
        await session.respond(Answer())
    await asyncio.to_thread(arriving.finish)
    version = arriving.check(wanted)
    return await _validate(qemu, draft, must_boot=wanted.must_boot), version


async def _validate(qemu: Qemu, draft: Path, *, must_boot: bool) -> Image:
    try:
        image = recognise(draft)
        if image.size_bytes is None:
            await disk_size(qemu, image)
        if must_boot and not image.is_iso:
            await asyncio.to_thread(check_bootable, qemu, image)
    except ImageError as error:
        hint = error.hint
        if isinstance(error, UnbootableImageError):
            hint = f"{hint}; for a further disk, pass --data-disk"
        raise ImageRefused(str(error).replace(f"the image {draft.name}", "this image"), hint=hint) from error
    return image


def _check_space(directory: Path, needed_bytes: int) -> None:
    space = measure(directory)
    free, reserve_bytes = space.until(Fullness.BACKFILLFULL), space.margin(Fullness.BACKFILLFULL)
    if needed_bytes > free:
        raise ImageRefused(
            f"the pool has {format_size(free)} free for images, but this one needs {format_size(needed_bytes)}",
            hint=f"{format_size(reserve_bytes)} is reserved for the writes of guests",
        )


class _IncomingImage:
    """A sparse file that is being received, with its running checksum."""

    def __init__(self, path: Path) -> None:
        path.touch(exist_ok=False)
        self.size_bytes = 0
        self._path = path
        self._hash = hashlib.sha256()
        self._synced_bytes = 0

    def add(self, data: bytes) -> None:
        write_sparse(self._path, self.size_bytes, data)
        self._hash.update(data)
        self.size_bytes += len(data)
        if self.size_bytes - self._synced_bytes >= SYNC_BYTES:
            sync_path(self._path)
            self._synced_bytes = self.size_bytes

    def finish(self) -> None:
        with self._path.open("r+b") as file:
            file.truncate(self.size_bytes)
        sync_path(self._path)

    def check(self, wanted: ImportImage) -> str:
        """Return the SHA-256. Raises `ImageRefused` if it or the size differs from the announced one."""
        if wanted.size_bytes and wanted.size_bytes != self.size_bytes:
            raise ImageRefused(f"the image has {self.size_bytes} bytes instead of {wanted.size_bytes}")
        found = self._hash.hexdigest()
        if wanted.sha256 and wanted.sha256.lower() != found:
            raise ImageRefused(f"the image's SHA-256 is {found}, not {wanted.sha256.lower()}")
        return found
