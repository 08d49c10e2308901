"""Inspects and converts image files with a confined `qemu-img`. Everything here raises `ImageError`."""

import asyncio
import contextlib
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.images.formats import HEAD_BYTES, Image, ImageError

_PROGRESS: Final = re.compile(rb"\((\d+)\.\d+/100%\)")
_POLL_S: Final = 0.2
_INSPECT_S: Final = 30.0
_ONLY_LEAKS: Final = 3


class _Info(msgspec.Struct, rename="kebab"):
    virtual_size: int


def disk_size(qemu: Qemu, image: Image) -> int:
    """Return the size of the disk in an image. Blocks."""
    if image.size_bytes is not None:
        return image.size_bytes
    with _reading(image):
        output = _inspect(qemu, image, ["info", "--output=json", "-f", image.format, image.path])
        return msgspec.json.decode(output, type=_Info).virtual_size


def check_consistent(qemu: Qemu, image: Image) -> None:
    """Refuse an image whose tables are inconsistent, or refer to data beyond its end. Blocks."""
    if image.format in ("qcow2", "vmdk"):  # QEMU checks VHD and VHDX files when it opens them.
        with _reading(image):
            try:
                _inspect(qemu, image, ["check", "-f", image.format, image.path])
            except subprocess.CalledProcessError as error:
                if error.returncode != _ONLY_LEAKS:
                    raise ImageError(f"the image {image.path.name} is incomplete or damaged") from error


def disk_head(qemu: Qemu, image: Image) -> bytes:
    """Return the first sectors of the disk in an image. Blocks."""
    if image.format == "raw":
        with _reading(image), image.path.open("rb") as file:
            return file.read(HEAD_BYTES)
    with _reading(image), tempfile.TemporaryDirectory(prefix="plasma-image-") as directory:
        head = Path(directory, "head")
        head.touch()
        operands = (f"bs={HEAD_BYTES}", "count=1", f"if={image.path.absolute()}", f"of={head}")
        _inspect(qemu, image, ["dd", "-f", image.format, "-O", "raw", *operands], head)
        return head.read_bytes()


async def convert_to_raw(qemu: Qemu, image: Image, target: Path, progress: Callable[[int], None], *locks: int) -> None:
    """Write an image's disk to an unsynced file, and report percentages. The process inherits ``locks``."""
    argv = _command(qemu, ["convert", "-p", "-f", image.format, "-O", "raw", image.path, target], image.path, target)
    await asyncio.to_thread(target.write_bytes, b"")
    log = target.with_suffix(".log")
    log.unlink(missing_ok=True)
    process = ManagedProcess("qemu-img", argv, log_path=log, env=qemu.full_environment(), pass_fds=locks)
    process.start()
    try:
        while process.running:
            await asyncio.to_thread(reserve.require, target, 0)
            progress(max(map(int, _PROGRESS.findall(log.read_bytes())), default=0))
            await asyncio.sleep(_POLL_S)
        if process.returncode:
            raise ImageError(f"the image {image.path.name} cannot be copied: {_last_line(log.read_bytes())}")
    finally:
        process.kill()
        log.unlink(missing_ok=True)


async def write_image(qemu: Qemu, volume: Path, target: Path, kind: str) -> None:
    """Convert a raw volume to a new file of the format that QEMU calls ``kind``. Raises `ImageError` and `OSError`."""
    options = {"vmdk": ("-o", "subformat=streamOptimized"), "vpc": ("-o", "force_size=on")}.get(kind, ())
    argv = _command(qemu, ["convert", "-f", "raw", "-O", kind, *options, volume, target], volume, target)
    await asyncio.to_thread(target.write_bytes, b"")
    process = await asyncio.create_subprocess_exec(*argv, env=qemu.full_environment(), stderr=asyncio.subprocess.PIPE)
    try:
        _, problem = await process.communicate()
        if process.returncode:
            raise ImageError(f"the disk cannot be converted to {kind}: {_last_line(problem)}")
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def _command(qemu: Qemu, arguments: Sequence[str | Path], source: Path, *targets: Path) -> list[str]:
    if qemu.img is None:
        raise ImageError("the pool has no qemu-img to read images with; on Debian: apt-get install qemu-utils")
    return qemu.confined([qemu.img, *arguments], read=[source], write=targets)


def _inspect(qemu: Qemu, image: Image, arguments: Sequence[str | Path], *targets: Path) -> bytes:
    argv = _command(qemu, arguments, image.path, *targets)
    timeout_s = _INSPECT_S + image.path.stat().st_size / (1 << 30)  # The tables grow with the file.
    return subprocess.run(argv, env=qemu.full_environment(), capture_output=True, timeout=timeout_s, check=True).stdout


@contextlib.contextmanager
def _reading(image: Image) -> Iterator[None]:
    problem = f"the image {image.path.name} cannot be read"
    try:
        yield
    except subprocess.CalledProcessError as error:
        raise ImageError(f"{problem}: {_last_line(error.stderr)}") from error
    except (subprocess.TimeoutExpired, msgspec.MsgspecError) as error:
        raise ImageError(f"{problem}: qemu-img gave no valid result in time") from error
    except OSError as error:
        raise ImageError(f"{problem}: {error.strerror or error}") from error


def _last_line(output: bytes) -> str:
    lines = output.decode(errors="replace").replace("\r", "\n").strip().splitlines()
    return lines[-1] if lines else "qemu-img failed"
