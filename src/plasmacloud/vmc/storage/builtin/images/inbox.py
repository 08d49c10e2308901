"""Reads the files that operators copy into the image directory."""

import asyncio
import contextlib
import fcntl
import hashlib
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import is_zero
from plasmacloud.vmc.storage.shared.images.formats import ImageError, recognise
from plasmacloud.vmc.storage.shared.images.pipeline import Piece, read_steps
from plasmacloud.vmc.storage.shared.images.protocol import PART_BYTES
from plasmacloud.vmc.storage.shared.images.truncation import check_complete
from plasmacloud.vmc.storage.shared.images.volume_io import check_space

_SETTLED_S: Final = 5.0
"""A file that was modified more recently may still be being copied into the directory."""

Identity = tuple[int, int, int]


def identity(file: Path) -> Identity:
    status = file.stat()
    return status.st_ino, status.st_size, status.st_ctime_ns


def is_busy(file: Path) -> bool:
    """Return whether a file has just changed or is open, for example in a stalled download."""
    if abs(time.time() - file.stat().st_ctime) < _SETTLED_S:
        return True
    with file.open("rb", buffering=0) as opened, contextlib.suppress(OSError):  # Not every file system has leases.
        fcntl.fcntl(opened, fcntl.F_SETSIG, signal.SIGURG)  # The default signal for a broken lease is fatal.
        try:
            fcntl.fcntl(opened, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        except BlockingIOError:
            return True
    return False


async def copy_in(file: Path, draft: Path) -> str:
    """Validate a file, copy it, and return its SHA-256. Raises `PlasmaError` and ``OSError``."""

    def begin() -> SharingCopy:
        if not (size_bytes := file.stat().st_size):
            raise ImageError(f"the image {file.name} is empty")
        check_complete(find_qemu(), recognise(file))
        return SharingCopy(draft, size_bytes)

    def read() -> Iterator[Piece | None]:
        offset, allocated_bytes = 0, file.stat().st_blocks * 512
        with file.open("rb") as source:
            while data := source.read(PART_BYTES):
                digest.update(data)
                if is_zero(data) or copy.clone(source.fileno(), offset, len(data), crcs := block_crcs(data)):
                    yield None
                else:
                    check_space(draft.parent, max(len(data), allocated_bytes - offset), f"the image {file.name}")
                    yield Piece("", offset, data, crcs)
                offset += len(data)

    copy, digest = await asyncio.to_thread(begin), hashlib.sha256()
    await copy.fill(read_steps(read()))
    await asyncio.to_thread(copy.finish)
    return digest.hexdigest()
