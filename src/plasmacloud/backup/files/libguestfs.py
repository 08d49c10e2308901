"""The few calls of libguestfs that read files, through ctypes. See guestfs(3).

Debian's Python binding exists only for the system's interpreter, and cannot pass names that are not UTF-8.
"""

import ctypes
import itertools
from collections.abc import Sequence
from typing import Any, Final

LIBRARY: Final = "libguestfs.so.0"
_STAT_FIELDS: Final = 22
"""``struct guestfs_statns`` consists of this many 64-bit integers."""
_READONLY, _FORMAT, _PROTOCOL, _SERVER, _END = 0, 1, 5, 6, -1

Argument = bytes | int | Sequence[bytes] | ctypes.c_int64 | None


class _StatList(ctypes.Structure):
    _fields_ = (("count", ctypes.c_uint32), ("values", ctypes.POINTER(ctypes.c_int64 * _STAT_FIELDS)))


class Guestfs:
    """A handle. Its methods raise `OSError`, whose ``errno`` is 0 if libguestfs does not know it."""

    def __init__(self) -> None:
        self._library, self._free = ctypes.CDLL(LIBRARY), ctypes.CDLL(None).free
        self._library.guestfs_create.restype = ctypes.c_void_p
        self._library.guestfs_last_error.restype = ctypes.c_char_p
        self._handle = ctypes.c_void_p(self._library.guestfs_create())
        self._library.guestfs_set_error_handler(self._handle, None, None)

    def _call(self, name: str, kind: Any, *arguments: object) -> Any:
        function = getattr(self._library, f"guestfs_{name}")
        function.restype = kind
        words = [(ctypes.c_char_p * (len(it) + 1))(*it) if isinstance(it, list) else it for it in arguments]
        result = function(self._handle, *words)
        if result == -1 if isinstance(result, int) else not result:
            message = self._library.guestfs_last_error(self._handle) or b""
            raise OSError(self._library.guestfs_last_errno(self._handle), message.decode(errors="backslashreplace"))
        return result

    def run(self, name: str, *arguments: Argument) -> int:
        """Call a function that returns nothing or a number."""
        return int(self._call(name, ctypes.c_int, *arguments))

    def size(self, device: bytes) -> int:
        return int(self._call("blockdev_getsize64", ctypes.c_int64, device))

    def string(self, name: str, *arguments: Argument) -> bytes:
        return self._take(self._call(name, ctypes.POINTER(ctypes.c_char), *arguments))

    def strings(self, name: str, *arguments: Argument) -> list[bytes]:
        array = self._call(name, ctypes.POINTER(ctypes.POINTER(ctypes.c_char)), *arguments)
        strings = [self._take(each) for each in itertools.takewhile(bool, map(array.__getitem__, itertools.count()))]
        self._free(array)
        return strings

    def add_drive(self, export: bytes, server: bytes, *, overlay: bool) -> None:
        """Add an NBD export as a disk. With ``overlay``, its writes go to a temporary file."""
        options = (_READONLY, int(overlay), _FORMAT, b"raw", _PROTOCOL, b"nbd", _SERVER, [server], _END)
        self.run("add_drive_opts", export, *options)

    def read(self, path: bytes, offset: int, length: int) -> bytes:
        size = ctypes.c_size_t()
        data = self._call(
            "pread", ctypes.POINTER(ctypes.c_char), path, length, ctypes.c_int64(offset), ctypes.byref(size)
        )
        return self._take(data, size.value)

    def stats(self, directory: bytes, names: list[bytes]) -> list[list[int]]:
        """Return the fields of ``struct guestfs_statns`` for each name. The inode is -1 if they cannot be read."""
        found = self._call("lstatnslist", ctypes.POINTER(_StatList), directory, names)
        stats = [list(found.contents.values[index]) for index in range(found.contents.count)]
        self._library.guestfs_free_statns_list(found)
        return stats

    def _take(self, pointer: Any, size: int = -1) -> bytes:
        data = ctypes.string_at(pointer, size)
        self._free(pointer)
        return data
