"""The vCPUs and memory of a running guest from hardware version 5 on, and how far they can grow. No I/O.

A VM grows in three steps, so that its new size is counted before its guest has it:

1. The request raises the `VmSpec`. Quotas, placement and the verdict count the spec from then on.
2. The controller raises the `Owner` if the host has the capacity.
3. The host plugs in what the owner record allows, and reports the `Board`. A migration target is built from that.

The next start has a new board with the size of the spec.
"""

from typing import Final, NamedTuple

import msgspec

MAX_CPUS: Final = 255
"""A guest without an IOMMU can use only the APIC IDs below this."""
MAX_MEMORY_MIB: Final = 4 << 20
DIMM_SLOTS: Final = 32
_SMALLEST_BLOCK_MIB, _LARGEST_BLOCK_MIB = 128, 2048
_LARGE_BLOCKS_FROM_MIB: Final = 62 << 10


class Size(NamedTuple):
    """A number of vCPUs and an amount of memory."""

    cpus: int
    memory_mib: int

    def at_least(self, other: "Size") -> "Size":
        return Size(max(self.cpus, other.cpus), max(self.memory_mib, other.memory_mib))


class Board(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the host chose when the guest booted, and what has been plugged in since."""

    boot: Size
    limit: Size
    nodes: int = 1  # NUMA nodes, each of which is one socket
    address_bits: int = 0  # the width of physical addresses; 0: QEMU's default
    evmcs: bool = False  # whether Hyper-V within the guest gets the enlightened VMCS
    added_cpus: int = 0
    dimms_mib: tuple[int, ...] = ()

    @property
    def size(self) -> Size:
        return Size(self.boot.cpus + self.added_cpus, self.boot.memory_mib + sum(self.dimms_mib))

    @property
    def cores(self) -> int:
        """The number of cores for which each socket has space."""
        return -(-self.limit.cpus // self.nodes)

    @property
    def step_mib(self) -> int:
        """The size of Linux's memory blocks. It rejects a DIMM that does not consist of whole blocks.

        If memory ends at 64 GiB or above, including the PCI hole, Linux chooses the largest size that divides it.
        """
        mib = self.boot.memory_mib
        return min(max(mib & -mib if mib >= _LARGE_BLOCKS_FROM_MIB else 0, _SMALLEST_BLOCK_MIB), _LARGEST_BLOCK_MIB)

    def obstacles(self, wanted: Size) -> dict[str, str]:
        """Return, by field of `Size`, why the guest gets that part of a size only at its next start."""
        reasons, more_mib = {}, wanted.memory_mib - self.size.memory_mib
        if wanted.cpus < self.size.cpus:
            reasons["cpus"] = "a running guest cannot lose vCPUs"
        elif wanted.cpus > self.limit.cpus:
            reasons["cpus"] = f"the guest was started with a vCPU maximum of {self.limit.cpus}"
        if more_mib < 0:
            reasons["memory_mib"] = "a running guest cannot lose memory"
        elif wanted.memory_mib > self.limit.memory_mib:
            reasons["memory_mib"] = f"the guest was started with a memory maximum of {self.limit.memory_mib} MiB"
        elif more_mib % self.step_mib:
            reasons["memory_mib"] = f"the guest's memory grows in multiples of {self.step_mib} MiB"
        elif more_mib and len(self.dimms_mib) >= DIMM_SLOTS:
            reasons["memory_mib"] = f"the guest's {DIMM_SLOTS} memory slots are full"
        return reasons

    def reachable(self, wanted: Size) -> Size:
        """Return the size that the guest can have without a restart."""
        return wanted._replace(**{field: getattr(self.size, field) for field in self.obstacles(wanted)})


class Uptake(msgspec.Struct, frozen=True):
    """Whether a guest uses all of a size to which it has grown. It does if there is no ``doubt``."""

    size: Size
    doubt: str = ""
