"""Finds images by name and creates disks from them.

``ticker``, ``caller``, ``linux`` and ``blank`` are built in, and a clone's image name refers to a snapshot. Other
images are files in the pool's image directory, in any format that `formats` detects. An image is named after its file,
with or without the suffix. A file named ``linux`` or ``blank`` takes precedence over the built-in image, because users
could import one before that name had a meaning.
"""

import asyncio
import contextlib
import os
import re
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.units import format_size
from plasmacloud.common.authorization.projects import project_of, usable_from
from plasmacloud.guests import caller, linux, ticker
from plasmacloud.vmc.model.snapshots import parse_snapshot_image
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.shared.images.formats import (
    ENDINGS,
    SECTOR_BYTES,
    VOLUME_ENDING,
    Image,
    ImageError,
    image_of_file,
    recognise,
)
from plasmacloud.vmc.storage.shared.images.linux_image import obtain_linux_image
from plasmacloud.vmc.storage.shared.images.protocol import IMAGE_NAME, PART_BYTES
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, Verifier, clone_file, verify_file, write_draft

BUILT_IN: Final = {"ticker": (ticker.IMAGE, ticker.DISK_BYTES), "caller": (caller.IMAGE, 1 << 20)}
"""The built-in boot sectors with their disk sizes. These names are reserved."""
BLANK: Final = "blank"
"""The image of an empty disk, onto which a guest is installed."""

_PROGRESS = re.compile(rb"\((\d+)\.\d+/100%\)")
_LOOK_S: Final = 0.2
SYSTEM_IMAGE_BYTES = 64 << 20
SYSTEM_MEMORY_MIB = 1024
_INSPECT_S: Final = 30.0

Progress = Callable[[str], None]
"""A callback that receives progress messages."""


def list_images(directory: Path) -> tuple[str, ...]:
    """Return the names of the images that VMs can be launched from."""
    try:
        files = sorted(path for path in directory.iterdir() if path.is_file() and not path.name.startswith("."))
    except OSError:
        files = []
    return tuple(dict.fromkeys([*BUILT_IN, linux.IMAGE, BLANK, *(image_of_file(path.name) for path in files)]))


def is_built_in(directory: Path, name: str) -> bool:
    """Return whether the name stands for an image that comes with PlasmaCloud."""
    return name in BUILT_IN or (name in (linux.IMAGE, BLANK) and not files_of(directory, name))


def minimum_memory(directory: Path) -> dict[str, int]:
    """Return the MiB of memory that guests need, for the images of which that is known."""
    try:
        return {linux.IMAGE: linux.MEMORY_MIB} if is_built_in(directory, linux.IMAGE) else {}
    except OSError:
        return {}


def default_memory(directory: Path) -> dict[str, int]:
    """Return the MiB of memory to give a VM by default, for the images that are large enough to hold a whole system."""
    found = minimum_memory(directory)
    for name in list_images(directory):
        with contextlib.suppress(OSError):  # it has just been deleted
            if any(file.stat().st_size > SYSTEM_IMAGE_BYTES for file in files_of(directory, name)[:1]):
                found[name] = SYSTEM_MEMORY_MIB
    return found


def find_image(directory: Path, name: str) -> Image:
    """Return the image with this name. Raises `ImageError`."""
    if "/" in name or name.startswith("."):
        raise ImageError(f"{name!r} is not a valid image name")
    for path in files_of(directory, name):
        return recognise(path)
    known = ", ".join(each for each in list_images(directory) if usable_from(each, project_of(name)))
    raise ImageError(f"there is no image {name!r}; the pool has {known}")


def files_of(directory: Path, name: str) -> list[Path]:
    """Return the files that have this name, with or without a suffix. The first one is the image."""
    return [path for ending in ("", *ENDINGS) if (path := directory / (name + ending)).is_file()]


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
    await_snapshot: Callable[[str, str, Progress], Awaitable[Path]] | None = None,
) -> None:
    """Create the disk ``target`` from an image, durably. If ``size_bytes`` is 0, it is as large as the image.

    The file gets its final name only when it is complete. Child processes that write to it inherit ``lock``. With
    ``must_boot``, an image that cannot boot is refused. Raises `ImageError`.
    """
    draft = target.with_suffix(".new")
    try:
        if name in BUILT_IN:
            data, least = BUILT_IN[name]
            size_bytes = volume_size(name, least, size_bytes)
            await asyncio.to_thread(write_draft, draft, data, size_bytes=size_bytes)
        elif not name or (name == BLANK and is_built_in(directory, name)):
            if not size_bytes:
                raise ImageError("a blank disk needs a size: delete the VM, and launch it with --disk SIZE")
            await asyncio.to_thread(write_draft, draft, b"", size_bytes=volume_size(name, 0, size_bytes))
        elif await_snapshot and (cloned := parse_snapshot_image(name)) is not None:
            source = await await_snapshot(*cloned, progress)
            size_bytes = volume_size(name, source.stat().st_size, size_bytes)
            await _clone(source, draft, "a snapshot", progress, verifier)
            await asyncio.to_thread(_finish, draft, size_bytes)
        elif is_built_in(directory, name):
            source = await obtain_linux_image(progress)
            size_bytes = volume_size(name, source.stat().st_size, size_bytes)
            draft.write_bytes(b"")
            await asyncio.to_thread(copy_sparse, source, draft)
            await asyncio.to_thread(_finish, draft, size_bytes)
        else:
            image = await _find_verified(directory, name, verifier)
            least = await disk_size(qemu, image) if image.size_bytes is None else image.size_bytes
            size_bytes = volume_size(name, least, size_bytes)
            if must_boot and image.ending != VOLUME_ENDING:  # A restored disk is wanted even if it cannot boot.
                await asyncio.to_thread(check_bootable, qemu, image)
            if image.format == "raw":
                await _clone(image.path, draft, f"the image {image.path.name}", progress, verifier)
            else:
                await _convert(qemu, image, draft, progress, lock)
            await asyncio.to_thread(_finish, draft, size_bytes)
        draft.rename(target)
    except UnbootableImageError as error:  # Only the message reaches the VM's status.
        raise UnbootableImageError(f"{error}; {error.hint}") from error
    except OSError as error:
        raise ImageError(f"cannot create the disk from the image {name!r}: {error.strerror}") from error
    finally:
        draft.unlink(missing_ok=True)


async def _find_verified(directory: Path, name: str, verifier: Verifier | None) -> Image:
    """Find an image, and verify what QEMU will read of it. A raw image is verified while it is copied."""
    if verifier is not None and IMAGE_NAME.fullmatch(name):
        for path in files_of(directory, name)[:1]:
            await asyncio.to_thread(verifier.read, path, 0, PART_BYTES)  # The header decides the format.
    image = find_image(directory, name)
    if image.format != "raw":
        await verify_file(image.path, verifier)
    return image


async def _clone(source: Path, draft: Path, origin: str, progress: Progress, verifier: Verifier | None) -> None:
    def report(copy: CopyProgress) -> None:
        progress(f"creating the disk from {origin}: {copy.done_bytes * 10 // copy.total_bytes * 10} %")

    progress(f"creating the disk from {origin}: 0 %")
    await clone_file(source, draft, CopyProgress(report), verifier)


def volume_size(name: str, least: int, wanted: int) -> int:
    """Return the size of a volume whose image has ``least`` bytes, in whole sectors. Raises `ImageError`."""
    least = -(-least // SECTOR_BYTES) * SECTOR_BYTES
    if wanted and wanted < least:
        raise ImageError(
            f"the image {name!r} needs a disk of {format_size(least)}, not {format_size(wanted)}: "
            "delete the VM, and launch it with a larger disk"
        )
    return -(-wanted // SECTOR_BYTES) * SECTOR_BYTES or least


class _Inspected(msgspec.Struct):
    """The output of `qemu-img info`."""

    size: int = msgspec.field(name="virtual-size")


async def disk_size(qemu: Qemu, image: Image) -> int:
    """Return the virtual size of an image according to QEMU. Raises `ImageError`."""
    argv = [_qemu_img(qemu), "info", "--output=json", "-f", image.format, str(image.path)]
    process = await asyncio.create_subprocess_exec(
        *qemu.confined(argv, read=[image.path]),
        env=qemu.full_environment(),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(_INSPECT_S):
            said, problem = await process.communicate()
        if process.returncode:
            raise ImageError(f"the image {image.path.name} cannot be read: {_last_line(problem)}")
        return msgspec.json.decode(said, type=_Inspected).size
    except (TimeoutError, msgspec.MsgspecError) as error:
        raise ImageError(f"the image {image.path.name} cannot be read: qemu-img did not report its size") from error
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def known_disk_size(qemu: Qemu, image: Image) -> int:
    """Return the size of a disk that is created from an image, or 0 if the image cannot be read. Blocks."""
    if image.size_bytes is not None:
        return volume_size("", image.size_bytes, 0)
    try:
        argv = [_qemu_img(qemu), "info", "--output=json", "-f", image.format, str(image.path)]
        confined, env = qemu.confined(argv, read=[image.path]), qemu.full_environment()
        said = subprocess.run(confined, env=env, capture_output=True, timeout=_INSPECT_S, check=True).stdout
        return volume_size("", msgspec.json.decode(said, type=_Inspected).size, 0)
    except (ImageError, OSError, subprocess.SubprocessError, msgspec.MsgspecError):
        return 0


async def write_image(qemu: Qemu, volume: Path, target: Path, kind: str) -> None:
    """Convert a raw volume to a new file of the format that QEMU calls ``kind``. Raises `ImageError` and `OSError`."""
    options = {"vmdk": ("-o", "subformat=streamOptimized"), "vpc": ("-o", "force_size=on")}.get(kind, ())
    argv = [_qemu_img(qemu), "convert", "-f", "raw", "-O", kind, *options, str(volume), str(target)]
    await asyncio.to_thread(target.write_bytes, b"")
    process = await asyncio.create_subprocess_exec(
        *qemu.confined(argv, read=[volume], write=[target]), env=qemu.full_environment(), stderr=asyncio.subprocess.PIPE
    )
    try:
        _, problem = await process.communicate()
        if process.returncode:
            raise ImageError(f"the disk cannot be converted to {kind}: {_last_line(problem)}")
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def _qemu_img(qemu: Qemu) -> str:
    if qemu.img is None:
        raise ImageError("the pool has no qemu-img to read images with; on Debian: apt-get install qemu-utils")
    return str(qemu.img)


def _last_line(said: bytes) -> str:
    lines = said.decode(errors="replace").replace("\r", "\n").strip().splitlines()
    return lines[-1] if lines else "qemu-img failed"


async def _convert(qemu: Qemu, image: Image, draft: Path, progress: Progress, lock: int) -> None:
    argv = [_qemu_img(qemu), "convert", "-p", "-f", image.format, "-O", "raw", str(image.path), str(draft)]
    argv = qemu.confined(argv, read=[image.path], write=[draft])
    await asyncio.to_thread(draft.write_bytes, b"")
    log = draft.with_suffix(".log")
    log.unlink(missing_ok=True)
    process = ManagedProcess("qemu-img", argv, log_path=log, env=qemu.full_environment(), pass_fds=(lock,))
    process.start()
    try:
        while process.running:
            await asyncio.to_thread(reserve.require, draft, 0)
            done = _PROGRESS.findall(log.read_bytes())
            percent = int(done[-1]) // 10 * 10 if done else 0
            progress(f"creating the disk from the image {image.path.name}: {percent} %")
            await asyncio.sleep(_LOOK_S)
        if process.returncode:
            raise ImageError(f"the image {image.path.name} cannot be copied: {_last_line(log.read_bytes())}")
    finally:
        process.kill()
        log.unlink(missing_ok=True)


def _finish(draft: Path, size_bytes: int) -> None:
    """Extend the new disk to its size and sync it, which `qemu-img` does not do."""
    descriptor = os.open(draft, os.O_RDWR)
    try:
        os.ftruncate(descriptor, max(size_bytes, os.fstat(descriptor).st_size))
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
