"""Finds images by name and creates disks from them.

``ticker``, ``caller``, ``linux`` and ``blank`` are built in, and a clone's image name refers to a snapshot. Other
images are stored in the pool's image directory, in any format that `formats` detects. An image is named after its file,
with or without the suffix. A file named ``linux`` or ``blank`` takes precedence over the built-in image, because users
could import one before that name had a meaning.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.base.units import format_size
from plasmacloud.guests import caller, linux, ticker
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.shared.images.formats import (
    SECTOR_BYTES,
    VOLUME_ENDING,
    Image,
    ImageError,
    image_of_file,
    recognise,
)
from plasmacloud.vmc.storage.shared.images.image_files import files_of, inbox_files_of, stored_images
from plasmacloud.vmc.storage.shared.images.linux_image import obtain_linux_image
from plasmacloud.vmc.storage.shared.images.pipeline import copy_volume
from plasmacloud.vmc.storage.shared.images.protocol import PART_BYTES
from plasmacloud.vmc.storage.shared.images.qemu_img import convert_to_raw, disk_size
from plasmacloud.vmc.storage.shared.images.volume_io import (
    CopyProgress,
    FileSource,
    Verifier,
    finish_file,
    split_extents,
)

BUILT_IN: Final = {"ticker": (ticker.IMAGE, ticker.DISK_BYTES), "caller": (caller.IMAGE, 1 << 20)}
"""The built-in boot sectors with their disk sizes. These names are reserved."""
BLANK: Final = "blank"
"""The image of an empty disk, onto which a guest is installed."""
BUILT_IN_NAMES: Final = (*BUILT_IN, linux.IMAGE, BLANK)
_INBOX_S, _POLL_S = 60.0, 0.5

Progress = Callable[[str], None]
"""A callback that receives progress messages."""


def list_images(directory: Path) -> tuple[str, ...]:
    """Return the names of the images that VMs can be launched from."""
    try:
        files = [it.path for it in stored_images(directory) if it.path.is_file()]
    except OSError:
        files = []
    return tuple(dict.fromkeys([*BUILT_IN_NAMES, *sorted(image_of_file(path.name) for path in files)]))


def is_built_in(directory: Path, name: str) -> bool:
    """Return whether the name stands for an image that comes with PlasmaCloud."""
    if name in (linux.IMAGE, BLANK):
        return not (inbox_files_of(directory, name) or files_of(directory, name))  # in the order in which a file moves
    return name in BUILT_IN


async def make_disk(
    qemu: Qemu,
    directory: Path,
    name: str,
    size_bytes: int,
    target: Path,
    *,
    progress: Progress,
    lock: int,
    must_boot: bool = True,
    verifier: Verifier | None = None,
    snapshot: Path | None = None,
) -> None:
    """Create the disk ``target`` from an image, durably. If ``size_bytes`` is 0, it is as large as the image.

    The file gets its final name only when it is complete. Child processes that write to it inherit ``lock``. With
    ``must_boot``, an image that cannot boot is refused. A clone has its ``snapshot``. Raises `ImageError`.
    """
    draft, is_finished = target.with_suffix(".new"), False

    async def copy(image: Image, origin: str, verifier: Verifier | None) -> bool:
        """Copy an image, and return whether the draft is finished and has its checksums."""

        def report(percent: int) -> None:
            progress(f"creating the disk from {origin}: {percent // 10 * 10} %")

        report(0)
        copying = CopyProgress(lambda copied: report(copied.percent))
        if image.format != "raw":
            await convert_to_raw(qemu, image, draft, report, lock)
        elif verifier is None:
            await copy_volume(FileSource({"": image.path}), "", draft, copying)
        else:
            await verifier.clone(image.path, draft, size_bytes, copying)
        return image.format == "raw" and verifier is not None

    try:
        if not name or (name != linux.IMAGE and is_built_in(directory, name)):
            data, size_bytes = built_in_disk(name, size_bytes)
            await asyncio.to_thread(draft.write_bytes, data)
        elif snapshot is not None:
            size_bytes = volume_size(name, (await asyncio.to_thread(snapshot.stat)).st_size, size_bytes)
            is_finished = await copy(Image(snapshot, "raw", None), "a snapshot", verifier)
        elif is_built_in(directory, name):
            source = await obtain_linux_image(progress)
            size_bytes = volume_size(name, source.stat().st_size, size_bytes)
            draft.write_bytes(b"")
            await asyncio.to_thread(copy_sparse, source, draft)
        else:
            path = await _find(directory, name, progress)
            image = recognise(path) if verifier is None else await _verify(path, verifier)
            size_bytes = volume_size(name, await asyncio.to_thread(disk_size, qemu, image), size_bytes)
            if must_boot and image.ending != VOLUME_ENDING:  # A restored disk is wanted even if it cannot boot.
                await asyncio.to_thread(check_bootable, qemu, image)
            is_finished = await copy(image, f"the image {image.path.name}", verifier)
        if not is_finished:
            await asyncio.to_thread(finish_file, draft, size_bytes)
            if verifier is not None:
                await verifier.admit(draft)
        draft.rename(target)
    except UnbootableImageError as error:  # Only the message reaches the VM's status.
        raise UnbootableImageError(f"{error}; {error.hint}") from error
    except OSError as error:
        raise ImageError(f"cannot create the disk from the image {name!r}: {error.strerror}") from error
    finally:
        draft.unlink(missing_ok=True)


async def _find(directory: Path, name: str, progress: Progress) -> Path:
    if "/" in name or name.startswith("."):
        raise ImageError(f"{name!r} is not a valid image name")
    deadline = time.monotonic() + _INBOX_S
    while inbox_files_of(directory, name) and not files_of(directory, name):
        if time.monotonic() > deadline:
            raise ImageError(f"the image {name!r} is still in the inbox; see `plasma image list`")
        progress("waiting for the image to leave the inbox")
        await asyncio.sleep(_POLL_S)
    if not (files := files_of(directory, name)):
        raise ImageError(f"there is no image {name!r}; see `plasma image list`")
    return files[0]


async def _verify(path: Path, verifier: Verifier) -> Image:
    """Verify what QEMU will read of an image. A raw image is verified while it is copied."""
    await asyncio.to_thread(verifier.read, path, 0, PART_BYTES)  # The header decides the format.
    image = recognise(path)
    if image.format != "raw":
        for extent in split_extents(await FileSource({"": path}, verifier).extents(""), PART_BYTES):
            await asyncio.to_thread(verifier.read, path, *extent)
    return image


def built_in_disk(name: str, wanted_bytes: int) -> tuple[bytes, int]:
    """Return the data and the size of a disk that is blank or has a built-in boot sector. Raises `ImageError`."""
    data, least_bytes = BUILT_IN.get(name, (b"", 0))
    if not (least_bytes or wanted_bytes):
        raise ImageError("a blank disk needs a size: delete the VM, and launch it with --disk SIZE")
    return data, volume_size(name, least_bytes, wanted_bytes)


def volume_size(name: str, least: int, wanted: int) -> int:
    """Return the size of a volume whose image has ``least`` bytes, in whole sectors. Raises `ImageError`."""
    least = -(-least // SECTOR_BYTES) * SECTOR_BYTES
    if wanted and wanted < least:
        raise ImageError(
            f"the image {name!r} needs a disk of {format_size(least)}, not {format_size(wanted)}: "
            "delete the VM, and launch it with a larger disk"
        )
    return -(-wanted // SECTOR_BYTES) * SECTOR_BYTES or least
