"""Plugs vCPUs and memory into a running guest, and finds out whether the guest uses them."""

from typing import Final

import msgspec

from plasmacloud.vmc.host.qemu import guest_agent
from plasmacloud.vmc.host.qemu.board_options import cpu_device, dimm_device
from plasmacloud.vmc.host.qemu.guest_agent import GuestAgentError, GuestAgentRefused
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
from plasmacloud.vmc.model.board import DIMM_SLOTS, Board, Size

UNCONFIRMED: Final = "the guest has accepted the hardware, but no guest agent confirms that it is online"
_DEVICE_CHECK_SUCCEEDED: Final = (1, 0)
"""The event and the status with which a guest acknowledges a new device (ACPI 6.5, 6.3.5)."""


class _Cpu(msgspec.Struct, frozen=True, rename="kebab"):
    logical_id: int
    online: bool


class _Block(msgspec.Struct, frozen=True, rename="kebab"):
    phys_index: int
    online: bool


class _BlockInfo(msgspec.Struct, frozen=True):
    size: int


async def read_board(monitor: GuestMonitor, board: Board) -> Board:
    """Return the board with what QEMU has now. Raises `MonitorError`."""
    cpus = len(await monitor.execute("query-cpus-fast"))
    dimms = sorted((it["data"]["slot"], it["data"]["size"]) for it in await monitor.execute("query-memory-devices"))
    return msgspec.structs.replace(
        board, added_cpus=cpus - board.boot.cpus, dimms_mib=tuple(size_bytes >> 20 for _, size_bytes in dimms)
    )


async def grow(monitor: GuestMonitor, board: Board, size: Size) -> None:
    """Plug in what QEMU lacks of a size. It is safe to interrupt and repeat. Raises `MonitorError`."""
    board = await read_board(monitor, board)
    present = {each["name"] for each in await monitor.execute("qom-list", {"path": "/machine/peripheral"})}
    if (more_mib := size.memory_mib - board.size.memory_mib) > 0:
        absent = [each for slot in range(DIMM_SLOTS + 1) if (each := dimm_device(board, slot))["id"] not in present]
        # The memory of DIMMs that the guest has ejected must be freed before it gets more.
        for backend in {it["memdev"] for it in absent} & {it["id"] for it in await monitor.execute("query-memdev")}:
            await monitor.execute("object-del", {"id": backend})
        memory = {"qom-type": "memory-backend-ram", "id": absent[0]["memdev"], "size": more_mib << 20}
        await monitor.execute("object-add", memory)
        await monitor.execute("device_add", absent[0])
    driver = (await monitor.execute("query-hotpluggable-cpus"))[0]["type"]
    for number in range(board.boot.cpus, size.cpus):
        if (cpu := cpu_device(board, number, driver))["id"] not in present:
            await monitor.execute("device_add", cpu)


async def bring_online(monitor: GuestMonitor, board: Board, agent_path: str | None) -> str:
    """Have the guest agent, if any, bring the added hardware online. Return `Uptake.doubt`. Raises `MonitorError`."""
    try:
        if agent_path is not None:
            doubts = await _online_cpus(agent_path, board), await _online_memory(agent_path, board)
            return "; ".join(filter(None, doubts))
    except GuestAgentRefused:
        pass  # The agent for Windows lacks these commands.
    except GuestAgentError as error:
        return str(error)
    added = [cpu_device(board, number, "") for number in range(board.boot.cpus, board.size.cpus)]
    added += [dimm_device(board, slot) for slot in range(len(board.dimms_mib))]
    slots = await monitor.execute("query-acpi-ospm-status")
    accepted = {it.get("device") for it in slots if (it["source"], it["status"]) == _DEVICE_CHECK_SUCCEEDED}
    return UNCONFIRMED if all(it["id"] in accepted for it in added) else "the guest has not acknowledged the hardware"


async def _online_cpus(path: str, board: Board) -> str:
    """Leave the vCPUs that the guest booted with alone, because its administrator may have taken them offline."""
    cpus = await guest_agent.call(path, "guest-get-vcpus", list[_Cpu]) if board.added_cpus else []
    added = [cpu for cpu in cpus if cpu.logical_id >= board.boot.cpus]
    if offline := [_Cpu(cpu.logical_id, True) for cpu in added if not cpu.online]:
        await guest_agent.call(path, "guest-set-vcpus", object, {"vcpus": offline})
    online = len(added) - len(offline)
    return "" if online >= board.added_cpus else f"the guest uses {online} of the {board.added_cpus} added vCPUs"


async def _online_memory(path: str, board: Board) -> str:
    if not board.dimms_mib:
        return ""
    blocks = await guest_agent.call(path, "guest-get-memory-blocks", list[_Block])
    if offline := [_Block(block.phys_index, True) for block in blocks if not block.online]:
        await guest_agent.call(path, "guest-set-memory-blocks", object, {"mem-blks": offline})
    block_bytes = (await guest_agent.call(path, "guest-get-memory-block-info", _BlockInfo)).size
    is_complete = (len(blocks) - len(offline)) * block_bytes >= board.size.memory_mib << 20
    return "" if is_complete else "the guest has not brought all the added memory online"
