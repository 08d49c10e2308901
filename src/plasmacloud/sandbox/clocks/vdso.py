"""Machine code patches that shift the wall clock in the vDSO. No I/O.

Programs read the time through the vDSO (vdso(7)), a small library that the kernel maps into every process, instead of
making a system call. This holds for C, Go and Python, statically linked or not. The replacement code makes the real
system call and adds an offset to the wall clock. Other clocks are not affected.
"""

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

MACHINE: Final = "x86_64"
_TABLES: Final = {"strings": 5, "symbols": 6, "symbol_bytes": 11}
_PROGRAM_HEADERS_AT: Final = 32
_LOADED, _DYNAMIC = 1, 2

_CLOCK_GETTIME: Final = (
    "b8 e4 00 00 00"  # mov eax, 228      clock_gettime
    "0f 05"  # syscall
    "85 c0  75 10"  # test eax, eax      failed: return
    "85 ff  74 05"  # test edi, edi      CLOCK_REALTIME
    "83 ff 05  75 07"  # cmp edi, 5         CLOCK_REALTIME_COARSE; others: return
    "48 81 06 {seconds}"  # add qword [rsi], seconds
    "c3"  # ret
)
_GETTIMEOFDAY: Final = (
    "b8 60 00 00 00"  # mov eax, 96
    "0f 05"  # syscall
    "85 c0  75 0c"  # test eax, eax      failed: return
    "48 85 ff  74 07"  # test rdi, rdi      null pointer: return
    "48 81 07 {seconds}"  # add qword [rdi], seconds
    "c3"  # ret
)
_TIME: Final = (
    "b8 c9 00 00 00"  # mov eax, 201
    "0f 05"  # syscall
    "48 05 {seconds}"  # add rax, seconds
    "48 85 ff  74 03"  # test rdi, rdi      null pointer: return
    "48 89 07"  # mov [rdi], rax
    "c3"  # ret
)
_CODE: Final[Mapping[str, str]] = {
    "__vdso_clock_gettime": _CLOCK_GETTIME,
    "__vdso_gettimeofday": _GETTIMEOFDAY,
    "__vdso_time": _TIME,
}


class Function(NamedTuple):
    """The offset and size of a function in the library."""

    at: int
    size: int


def functions(image: bytes) -> dict[str, Function]:
    """Return the functions of a 64-bit ELF library (see elf(5)), keyed by name."""
    size, count = struct.unpack_from("<HH", image, 54)
    (first,) = struct.unpack_from("<Q", image, _PROGRAM_HEADERS_AT)
    headers = [struct.unpack_from("<IIQQQQ", image, first + size * number) for number in range(count)]
    loaded_at = next(address - offset for kind, _, offset, address, _, _ in headers if kind == _LOADED)
    tags: dict[int, int] = {}
    for kind, _, offset, _, _, length in headers:
        if kind == _DYNAMIC:
            tags |= dict(struct.iter_unpack("<QQ", image[offset : offset + length]))
    strings, symbols = (tags[_TABLES[name]] - loaded_at for name in ("strings", "symbols"))
    found = {}
    for at in range(symbols, strings, tags[_TABLES["symbol_bytes"]]):  # the names follow the symbols
        name_at, _, _, section, address, length = struct.unpack_from("<IBBHQQ", image, at)
        if section and length:
            name = image[strings + name_at : image.index(b"\0", strings + name_at)].decode()
            found[name] = Function(address - loaded_at, length)
    return found


def patches(image: bytes, seconds: int) -> dict[int, bytes]:
    """Return the code to write at each offset to shift the wall clock by ``seconds``.

    Raises `ValueError` if a function is missing or too small for its replacement.
    """
    known = functions(image)
    found = {}
    for name, text in _CODE.items():
        code = bytes.fromhex(text.format(seconds=struct.pack("<i", seconds).hex()))
        if name not in known or known[name].size < len(code):
            raise ValueError(f"the vDSO of this kernel has no {name} that could be replaced")
        found[known[name].at] = code
    return found
