"""How much of a machine's memory its guests may use.

The ``fixed`` reserve is 1 GiB. The ``scaled`` reserve covers the roles, page tables and the page cache, which grow with
the machine, and the QEMU and firmware processes of each VM.
"""

import os
from typing import Final, NamedTuple

VM_OVERHEAD_MIB: Final = 128
_FIXED_MIB: Final = 1024
_SCALED_PERCENT: Final = 3


class GuestMemory(NamedTuple):
    """The size of the largest VM that fits, and what each VM takes from that in addition to its own memory."""

    memory_mib: int
    vm_overhead_mib: int


def physical_mib() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 20


def guest_memory(total_mib: int, reserve: str) -> GuestMemory:
    """Return the guests' share of ``total_mib``, which is at least half."""
    if reserve == "fixed":
        return GuestMemory(max(total_mib // 2, total_mib - _FIXED_MIB), 0)
    reserved_mib = _FIXED_MIB + total_mib * _SCALED_PERCENT // 100 + VM_OVERHEAD_MIB
    return GuestMemory(max(total_mib // 2, total_mib - reserved_mib), VM_OVERHEAD_MIB)
