"""What kind of image a file is, told by what is in it.

A format may let a file name others: a backing file, or files with the data. Whoever made such an image would choose
which files of this machine a guest can read. So it is refused here, before QEMU opens it.
"""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError

ENDING_OF: Final = {
    "qcow2": ".qcow2",
    "raw": ".raw",
    "vmdk": ".vmdk",
    "vhdx": ".vhdx",
    "vdi": ".vdi",
    "vpc": ".vhd",
}
"""By the format, as QEMU calls it."""
ENDINGS: Final = (*ENDING_OF.values(), ".img")
SECTOR_BYTES: Final = 512

_HEAD_BYTES: Final = 64 << 10
_EXTERNAL_DATA: Final = 1 << 2
_VHD_FIXED, _VHD_DYNAMIC = 2, 3


class ImageError(PlasmaError):
    """A disk cannot be made. The message is for the VM's user."""


class Image(msgspec.Struct, frozen=True):
    """A file that disks are made of. ``size_bytes``: of the disk in it; None: only QEMU can tell."""

    path: Path
    format: str  # as QEMU calls it
    size_bytes: int | None


def recognise(path: Path) -> Image:
    """What QEMU is told about the file. What is nothing else is raw. Raises `ImageError`."""
    try:
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
            size = file.seek(0, 2)
            file.seek(max(0, size - SECTOR_BYTES))
            last = file.read(SECTOR_BYTES)
    except OSError as error:
        raise ImageError(f"the image {path.name} cannot be read: {error.strerror}") from error
    if head.startswith(b"QFI\xfb"):
        if _number(head, 8, 16) or (_number(head, 4, 8) >= 3 and _number(head, 72, 80) & _EXTERNAL_DATA):
            raise _needs_others(path)
        return Image(path, "qcow2", _number(head, 24, 32))
    if head.startswith(b"KDMV"):
        # Without a capacity it is but a list of other files. The description, with the parent, is where QEMU reads it.
        if not _number(head, 12, 20) or b"parentFileNameHint" in head[SECTOR_BYTES:]:
            raise _needs_others(path)
        return Image(path, "vmdk", None)
    if head.startswith((b"COWD", b"# Disk DescriptorFile")):
        raise _needs_others(path)
    if head.startswith(b"vhdxfile"):
        return Image(path, "vhdx", None)  # one with a parent is refused by QEMU
    if head[64:68] == b"\x7f\x10\xda\xbe":
        return Image(path, "vdi", None)  # the same
    footer = head if head.startswith(b"conectix") else last
    if footer.startswith(b"conectix"):
        if _number(footer, 60, 64) not in (_VHD_FIXED, _VHD_DYNAMIC):
            raise _needs_others(path)
        return Image(path, "vpc", None)
    return Image(path, "raw", size)


def _number(data: bytes, start: int, end: int) -> int:
    return int.from_bytes(data[start:end], "big")


def _needs_others(path: Path) -> ImageError:
    return ImageError(f"the image {path.name} needs other files; make it one: qemu-img convert -O qcow2 OLD NEW")
