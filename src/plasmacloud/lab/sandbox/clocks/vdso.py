"""The functions that tell a process the time, and what to put in their place. Pure.

Programs do not ask the kernel for the time. It maps a small library into every process, the vDSO (vdso(7)), whose
functions read a page of memory. All programs use them: C, Go and Python, linked statically or not. Put in their place
is machine code that does ask the kernel, and adds some seconds to what it says of the wall clock. Other clocks stay
right.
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
    "48 85 ff  74 07"  # test rdi, rdi      nowhere to put it: return
    "48 81 07 {seconds}"  # add qword [rdi], seconds
    "c3"  # ret
)
_TIME: Final = (
    "b8 c9 00 00 00"  # mov eax, 201
    "0f 05"  # syscall
    "48 05 {seconds}"  # add rax, seconds
    "48 85 ff  74 03"  # test rdi, rdi      nowhere to put it, too: return
    "48 89 07"  # mov [rdi], rax
    "c3"  # ret
)
_CODE: Final[Mapping[str, str]] = {
    "__vdso_clock_gettime": _CLOCK_GETTIME,
    "__vdso_gettimeofday": _GETTIMEOFDAY,
    "__vdso_time": _TIME,
}


class Function(NamedTuple):
    """Where it is in the library, and how long it is."""

    at: int
    size: int


def functions(image: bytes) -> dict[str, Function]:
    """All functions of a library (ELF, 64 bits, as in elf(5)), by name."""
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
    """What to write where in the library, so that the wall clock is ahead by so much. Raises `ValueError` when there is
    no room for it."""
    known = functions(image)
    found = {}
    for name, text in _CODE.items():
        code = bytes.fromhex(text.format(seconds=struct.pack("<i", seconds).hex()))
        if name not in known or known[name].size < len(code):
            raise ValueError(f"the vDSO of this kernel has no {name} that could be replaced")
        found[known[name].at] = code
    return found
