"""Decides whether an image can boot, and whether it needs UEFI, from the first sectors of the disk in it.

An image is refused only if it certainly cannot boot. Any boot code that is not known to be useless counts, so hybrid
images with both an EFI system partition and a BIOS boot loader do not need UEFI.
"""

import struct
import uuid
from typing import Final

from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared.images.formats import SECTOR_BYTES, Image, ImageError
from plasmacloud.vmc.storage.shared.images.qemu_img import disk_head

_BOOT_CODE_BYTES: Final = 440
_ACTIVE, _MBR_EFI_SYSTEM = 0x80, 0xEF
_GPT_EFI_SYSTEM: Final = uuid.UUID("c12a7328-f81f-11d2-ba4b-00a0c93ec93b").bytes_le
_WINDOWS_MBR: Final = b"Invalid partition table\0Error loading operating system"
"""Windows writes this boot code to GPT disks too, where it finds no active partition to start."""
_FAT_PLACEHOLDER: Final = b"This is not a bootable disk"
_PACKED: Final = {
    b"\x1f\x8b": ("gzip", "gunzip"),
    b"\xfd7zXZ": ("xz", "unxz"),
    b"(\xb5/\xfd": ("zstd", "unzstd"),
    b"BZh": ("bzip2", "bunzip2"),
    b"PK\x03\x04": ("zip", "unzip"),
}
_DISK_HINT: Final = "use an image of a whole disk with a boot loader, such as Debian's genericcloud image for amd64"


class UnbootableImageError(ImageError):
    """A VM with this disk would never get past its firmware."""


def check_bootable(qemu: Qemu, image: Image) -> bool:
    """Return whether the image needs UEFI to boot as a VM's root disk. Blocks.

    Raises `UnbootableImageError` if it cannot boot at all, and `ImageError` if it cannot be read.
    """
    return check_image_head(disk_head(qemu, image), f"the image {image.path.name}", is_iso=image.is_iso)


def check_image_head(head: bytes, subject: str, *, is_iso: bool) -> bool:
    """Do the same as `check_disk_head`, but explain how to use an ISO file."""
    try:
        return check_disk_head(head, subject)
    except UnbootableImageError:
        if not is_iso:
            raise
        hint = "launch a VM from the image `blank`, and insert this one with --cdrom"
        raise UnbootableImageError(f"{subject} is an ISO file, which boots only from a CD drive", hint=hint) from None


def check_disk_head(head: bytes, subject: str) -> bool:
    """Return whether a disk that begins with these bytes needs UEFI. Raises `UnbootableImageError`."""
    if head[510:512] != b"\x55\xaa":
        for magic, (kind, unpack) in _PACKED.items():
            if head.startswith(magic):
                raise UnbootableImageError(f"{subject} is packed with {kind}", hint=f"`{unpack}` it first")
        if head[257:262] == b"ustar":
            raise UnbootableImageError(
                f"{subject} is a tar archive", hint="import an OVA with `plasma image import`, which unpacks it"
            )
        raise UnbootableImageError(f"{subject} has no boot sector", hint=_DISK_HINT)
    code = head[:_BOOT_CODE_BYTES]
    partitions, gpt_types = mbr_entries(head), [entry[:16] for entry in gpt_entries(head)[1]]
    has_code = any(code) and _FAT_PLACEHOLDER not in code
    if any(entry[4] == _MBR_EFI_SYSTEM for entry in partitions) or _GPT_EFI_SYSTEM in gpt_types:
        return not has_code or (_WINDOWS_MBR in code and not any(entry[0] == _ACTIVE for entry in partitions))
    if not has_code:
        raise UnbootableImageError(f"{subject} has no boot code in its boot sector", hint=_DISK_HINT)
    return False


def mbr_entries(head: bytes) -> list[bytes]:
    """Return the four entries of a master boot record's partition table."""
    return [head[offset : offset + 16] for offset in range(446, 510, 16)]


def gpt_entries(head: bytes) -> tuple[int, list[bytes]]:
    """Return the sector size of a GPT disk, and the partition entries that lie within ``head``."""
    for sector_bytes in (SECTOR_BYTES, 4096):
        header = head[sector_bytes : sector_bytes + 92]
        if len(header) == 92 and header.startswith(b"EFI PART"):
            first_sector, count, entry_bytes = struct.unpack_from("<QII", header, 72)
            start = first_sector * sector_bytes
            end = min(len(head), start + count * entry_bytes)
            return sector_bytes, [head[offset : offset + 128] for offset in range(start, end, max(entry_bytes, 128))]
    return SECTOR_BYTES, []
