"""Detects the format of an image from its contents.

Some formats let a file refer to others, such as a backing file or external data files. The author of such an image
could make any file of this machine readable to a guest, so it is refused before QEMU opens it.
"""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError, reported_as

ENDING_OF: Final = {
    "qcow2": ".qcow2",
    "raw": ".raw",
    "vmdk": ".vmdk",
    "vhdx": ".vhdx",
    "vdi": ".vdi",
    "vpc": ".vhd",
}
"""File name suffixes by QEMU's name of the format."""
ISO_ENDING: Final = ".iso"
VOLUME_ENDING: Final = ".volume"
"""The suffix of a copy of a VM's volume. It is always raw, because a guest can write any header to its own disk."""
ENDINGS: Final = (*ENDING_OF.values(), ".img", ISO_ENDING, VOLUME_ENDING)
SECTOR_BYTES: Final = 512
HEAD_BYTES: Final = 64 << 10

_EXTERNAL_DATA: Final = 1 << 2
_VHD_FIXED, _VHD_DYNAMIC = 2, 3
_OPTICAL_MAGIC: Final = slice(0x8001, 0x8006)
"""The identifier in the first volume descriptor of ISO 9660 and of UDF."""


class ImageError(PlasmaError):
    """A disk cannot be created from an image. The message is shown to the VM's user."""


class Image(msgspec.Struct, frozen=True):
    """An image file. ``size_bytes`` is the size of the virtual disk, or None if only QEMU can determine it."""

    path: Path
    format: str  # QEMU's name of the format
    size_bytes: int | None
    is_iso: bool = False

    @property
    def ending(self) -> str:
        """The suffix under which an imported image of this kind is stored."""
        if self.path.suffix == VOLUME_ENDING:
            return VOLUME_ENDING
        return ISO_ENDING if self.is_iso else ENDING_OF[self.format]


def recognise(path: Path) -> Image:
    """Detect the format of an image; an unrecognised file is raw. Raises `ImageError`."""
    with reported_as(ImageError, f"the image {path.name} cannot be read"), path.open("rb") as file:
        head = file.read(HEAD_BYTES)
        size = file.seek(0, 2)
        file.seek(max(0, size - SECTOR_BYTES))
        last = file.read(SECTOR_BYTES)
    if path.suffix == VOLUME_ENDING:
        return Image(path, "raw", size)
    if head.startswith(b"QFI\xfb"):
        if _number(head, 8, 16) or (_number(head, 4, 8) >= 3 and _number(head, 72, 80) & _EXTERNAL_DATA):
            raise _needs_others(path)
        return Image(path, "qcow2", _number(head, 24, 32))
    if head.startswith(b"KDMV"):
        # Without a capacity it only lists other files. QEMU reads a parent's name from the embedded descriptor.
        if not _number(head, 12, 20) or b"parentFileNameHint" in head[SECTOR_BYTES:]:
            raise _needs_others(path)
        return Image(path, "vmdk", None)
    if head.startswith((b"COWD", b"# Disk DescriptorFile")):
        raise _needs_others(path)
    if head.startswith(b"vhdxfile"):
        return Image(path, "vhdx", None)  # QEMU refuses one that has a parent.
    if head[64:68] == b"\x7f\x10\xda\xbe":
        return Image(path, "vdi", None)  # QEMU refuses one that has a parent.
    footer = head if head.startswith(b"conectix") else last
    if footer.startswith(b"conectix"):
        if _number(footer, 60, 64) not in (_VHD_FIXED, _VHD_DYNAMIC):
            raise _needs_others(path)
        return Image(path, "vpc", None)
    return Image(path, "raw", size, is_iso=head[_OPTICAL_MAGIC] in (b"CD001", b"BEA01"))


def _number(data: bytes, start: int, end: int) -> int:
    return int.from_bytes(data[start:end], "big")


def _needs_others(path: Path) -> ImageError:
    return ImageError(f"the image {path.name} needs other files; merge them with qemu-img convert -O qcow2 OLD NEW")


def image_of_file(file_name: str) -> str:
    """Return the name under which an image file is listed. Users may refer to the image by either name."""
    return next((file_name.removesuffix(ending) for ending in ENDINGS if file_name.endswith(ending)), file_name)
