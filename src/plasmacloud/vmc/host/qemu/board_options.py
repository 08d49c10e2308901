"""Chooses the `Board` of a guest that boots, and gives its QEMU options, which hot-plug shares.

vCPUs and DIMMs go to the NUMA nodes in turn. The nodes are not bound to those of the host, because the guest may
migrate to a host with other ones. The host's automatic NUMA balancing brings each node's threads and memory together.
"""

import contextlib
import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.memory_reserve import physical_mib
from plasmacloud.vmc.host.qemu.device_options import Properties, as_option
from plasmacloud.vmc.model.board import DIMM_SLOTS, MAX_CPUS, Board, Size
from plasmacloud.vmc.model.cpu_models import is_named, split_model
from plasmacloud.vmc.model.hardware import FIRST_RESIZABLE
from plasmacloud.vmc.model.records import VmSpec

_DEFAULT_ADDRESS_BITS: Final = 40
_BESIDES_MEMORY_GIB: Final = 4 + DIMM_SLOTS + 64
"""The address space for the 32-bit PCI hole, for aligning the DIMMs, and for an aligned 64-bit PCI window."""
_AMD_HOLE_GIB: Final = 1012
"""AMD reserves the addresses from here to 1 TiB. QEMU moves memory that would reach them to above 1 TiB."""


class HostProcessors(NamedTuple):
    """What a board depends on. The defaults restrict nothing."""

    sockets: int = 1
    total: Size = Size(1, 1)
    address_bits: int = 52
    nested_vmx: bool = False


@functools.cache
def host_processors(accelerator: str) -> HostProcessors:
    """Describe this machine. Its processors do not matter to an emulated guest."""
    if accelerator != "kvm":
        return HostProcessors()
    text, nested = "", ""
    with contextlib.suppress(OSError):
        text = Path("/proc/cpuinfo").read_text(errors="replace")
        nested = Path("/sys/module/kvm_intel/parameters/nested").read_text().strip()
    sockets = re.findall(r"physical id\s*: (\d+)", text) or ["0"]
    bits = min(map(int, re.findall(r"(\d+) bits physical", text)), default=_DEFAULT_ADDRESS_BITS)
    return HostProcessors(len(set(sockets)), Size(len(sockets), physical_mib()), bits, nested in ("Y", "1"))


def choose_board(spec: VmSpec, host: HostProcessors, *, has_vfio: bool = False) -> Board | None:
    """Return the board with which a VM boots on a host, or None if its hardware version has none."""
    if spec.hardware < FIRST_RESIZABLE:
        return None
    # A maximum that the host cannot address must not prevent a failover. With VFIO, QEMU would stop responding
    # while it locks new memory.
    addressable_mib = 0 if has_vfio else 1 << (host.address_bits - 22)
    limit = spec.size.at_least(Size(spec.devices.max_cpus, min(spec.devices.max_memory_mib, addressable_mib)))
    top_gib = limit.memory_mib // 1024 + _BESIDES_MEMORY_GIB
    bits = 30 + (top_gib + (1024 if top_gib >= _AMD_HOLE_GIB else 0)).bit_length()
    sockets = max(-(-need * host.sockets // total) for need, total in zip(spec.size, host.total, strict=True))
    has_vmx = host.nested_vmx and (not is_named(spec.cpu_model) or "vmx" in split_model(spec.cpu_model)[1])
    board = Board(
        boot=spec.size,
        limit=limit,
        nodes=min(sockets, host.sockets, *spec.size),
        address_bits=bits if bits > _DEFAULT_ADDRESS_BITS else 0,
        evmcs=has_vmx and spec.devices.guest_type == "windows",
    )
    while board.nodes > 1 and ((board.nodes - 1) << (board.cores - 1).bit_length()) + board.cores > MAX_CPUS:
        board = replace(board, nodes=board.nodes - 1)  # The APIC IDs of each socket begin at a power of two.
    # A guest with VFIO never migrates, and its devices need addresses that the host's IOMMU can map.
    return replace(board, address_bits=host.address_bits) if has_vfio else board


def migrated_board(board: Board | None, host: HostProcessors) -> Board | None:
    """Return the board of a guest that migrates here. Raises `ConfigError` where QEMU would only warn."""
    if board is not None and board.address_bits > host.address_bits:
        raise ConfigError(f"the guest has {board.address_bits} address bits, but this host only {host.address_bits}")
    return board


def board_options(board: Board, processor: str) -> Iterator[str]:
    """Yield the options for the vCPUs and the memory. ``processor`` is the value of ``-cpu``."""
    slots, memory_mib = board.nodes * board.cores, board.boot.memory_mib
    # QEMU fills one socket after the other. Unless it can fill all, it creates only the vCPUs of the first.
    built_in = range(0, board.boot.cpus, 1 if board.boot.cpus == slots else board.nodes)
    yield from ("-smp", f"{len(built_in)},maxcpus={slots},sockets={board.nodes},cores={board.cores},threads=1")
    hot_plug = f",slots={DIMM_SLOTS},maxmem={board.limit.memory_mib}M" if board.limit.memory_mib > memory_mib else ""
    yield from ("-m", f"size={memory_mib}M{hot_plug}")
    share_mib = memory_mib // board.nodes
    share_mib -= share_mib % board.step_mib if share_mib > board.step_mib else 0
    for node in range(board.nodes) if board.nodes > 1 else ():
        size_mib = share_mib if node < board.nodes - 1 else memory_mib - node * share_mib
        yield from ("-object", f"memory-backend-ram,id=node{node},size={size_mib}M")
        yield from ("-numa", f"node,nodeid={node},memdev=node{node}", "-numa", f"cpu,node-id={node},socket-id={node}")
    for number in range(board.size.cpus):
        if number not in built_in:
            yield from as_option(cpu_device(board, number, f"{processor.partition(',')[0]}-x86_64-cpu"))
    for slot, size_mib in enumerate(board.dimms_mib):
        dimm = dimm_device(board, slot)
        yield from ("-object", f"memory-backend-ram,id={dimm['memdev']},size={size_mib}M", *as_option(dimm))


def cpu_device(board: Board, number: int, driver: str) -> Properties:
    core, socket = divmod(number, board.nodes)
    return {"driver": driver, "id": f"cpu{number}", "socket-id": socket, "core-id": core, "thread-id": 0}


def dimm_device(board: Board, slot: int) -> Properties:
    return {"driver": "pc-dimm", "id": f"dimm{slot}", "memdev": f"memory{slot}", "node": slot % board.nodes}
