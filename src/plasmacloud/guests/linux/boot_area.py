"""Lays out a kernel, its command line and an initrd for the boot sector in ``loader.s``.

The offsets are those of the setup header in the Linux/x86 boot protocol.
"""

import struct
from typing import Final

from plasmacloud.base.errors import ConfigError

SECTOR_BYTES: Final = 512

_CHUNK_BYTES: Final = 64 << 10
_SETUP_ADDRESS: Final = 0x10000
_KERNEL_ADDRESS: Final = 0x100000
_COMMAND_LINE_OFFSET: Final = 0xE000
"""The command line's offset in the real-mode code. The heap and the stack end here."""
_FIRMWARE_BYTES: Final = 1 << 20
"""The BIOS keeps its tables at the end of the memory."""
_UNKNOWN_LOADER, _CAN_USE_HEAP, _NORMAL_VIDEO_MODE = 0xFF, 0x80, 0xFFFF


def make_boot_area(
    loader: bytes, kernel: bytes, initrd: bytes, command_line: str, memory_bytes: int
) -> tuple[bytes, bytes]:
    """Return the code for the master boot record, and the data that it loads from the disk's second MiB on.

    Raises `ConfigError` if ``kernel`` is not a bzImage, or if it does not fit into the memory with the initrd.
    """
    if kernel[0x202:0x206] != b"HdrS" or int.from_bytes(kernel[0x206:0x208], "little") < 0x20A:
        raise ConfigError("the kernel is not a bzImage with boot protocol 2.10 or later")
    setup_bytes = (kernel[0x1F1] + 1) * SECTOR_BYTES
    unpacked_address, unpacked_bytes = struct.unpack_from("<QI", kernel, 0x258)
    initrd_address = _whole_chunks(unpacked_address + unpacked_bytes)  # The kernel unpacks itself below the initrd.
    if initrd_address + len(initrd) + _FIRMWARE_BYTES > memory_bytes:
        raise ConfigError(f"the kernel and the initrd do not fit into {memory_bytes >> 20} MiB of memory")

    setup = bytearray(kernel[:setup_bytes].ljust(_COMMAND_LINE_OFFSET, b"\0") + command_line.encode() + b"\0")
    struct.pack_into("<H", setup, 0x1FA, _NORMAL_VIDEO_MODE)
    struct.pack_into("<BB", setup, 0x210, _UNKNOWN_LOADER, setup[0x211] | _CAN_USE_HEAP)
    struct.pack_into("<II", setup, 0x218, initrd_address, len(initrd))
    struct.pack_into("<H", setup, 0x224, _COMMAND_LINE_OFFSET - 0x200)
    struct.pack_into("<I", setup, 0x228, _SETUP_ADDRESS + _COMMAND_LINE_OFFSET)

    parts = {_SETUP_ADDRESS: bytes(setup), _KERNEL_ADDRESS: kernel[setup_bytes:], initrd_address: initrd}
    padded = {address: part.ljust(_whole_chunks(len(part)), b"\0") for address, part in parts.items()}
    table = b"".join(struct.pack("<IH", address, len(part) // _CHUNK_BYTES) for address, part in padded.items())
    return loader + table + struct.pack("<IH", 0, 0), b"".join(padded.values())


def _whole_chunks(size_bytes: int) -> int:
    return -(-size_bytes // _CHUNK_BYTES) * _CHUNK_BYTES
