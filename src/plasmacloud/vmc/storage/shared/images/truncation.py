"""Detects an image that has lost its end, as after an interrupted copy. A guest would read that part as zeros."""

import struct
from typing import Final

from plasmacloud.base.units import format_size
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.shared.images.boot_check import gpt_entries, mbr_entries
from plasmacloud.vmc.storage.shared.images.formats import SECTOR_BYTES, VOLUME_ENDING, Image, ImageError
from plasmacloud.vmc.storage.shared.images.qemu_img import check_consistent, disk_head, disk_size

_ISO_DESCRIPTOR: Final = 0x8000
_UNUSED, _GPT_PROTECTIVE = 0x00, 0xEE


def check_complete(qemu: Qemu, image: Image) -> None:
    """Raise `ImageError` if the image's format, partition table or ISO file system shows that it is truncated. Blocks.

    A file in another format than raw states the size of its disk, so only its own tables matter.
    """
    size_bytes = disk_size(qemu, image)
    if image.format != "raw":
        check_consistent(qemu, image)
    elif image.ending != VOLUME_ENDING and size_bytes < (needed_bytes := described_bytes(disk_head(qemu, image))):
        raise ImageError(
            f"the image {image.path.name} is incomplete: it has {format_size(size_bytes)}, "
            f"but its contents extend to {format_size(needed_bytes)}",
            hint="copy it again; if it is complete, import it with --sha256",
        )


def described_bytes(head: bytes) -> int:
    """Return where the data of a disk ends according to its first sectors, or 0 if they do not say."""
    descriptor = head[_ISO_DESCRIPTOR : _ISO_DESCRIPTOR + 132]
    if descriptor.startswith(b"\x01CD001"):  # The partitions of a hybrid ISO may include padding that it lacks.
        return int.from_bytes(descriptor[80:84], "little") * int.from_bytes(descriptor[128:130], "little")
    entries = mbr_entries(head)
    if head[510:512] != b"\x55\xaa" or any(entry[0] not in (0, 0x80) for entry in entries):
        return 0  # These bytes are boot code or data.
    if any(entry[4] == _GPT_PROTECTIVE for entry in entries):
        sector_bytes, entries = gpt_entries(head)
        ends = (int.from_bytes(entry[40:48], "little") + 1 for entry in entries if any(entry[:16]))
        return max(ends, default=0) * sector_bytes
    ends = (sum(struct.unpack_from("<II", entry, 8)) for entry in entries if entry[4] != _UNUSED)
    return max(ends, default=0) * SECTOR_BYTES
