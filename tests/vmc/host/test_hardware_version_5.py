"""Hardware version 5: the board that a host chooses, and what a real QEMU makes of it."""

import asyncio
from pathlib import Path

import pytest
from host_rig import qemu_or_skip, running
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.host.passthrough.qemu_devices import passthrough_options
from plasmacloud.vmc.host.passthrough.sysfs import Located
from plasmacloud.vmc.host.qemu import board_growth
from plasmacloud.vmc.host.qemu.board_options import HostProcessors, choose_board, migrated_board
from plasmacloud.vmc.host.qemu.command_line import Program, qemu_command
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.host.qemu.platform_options import processor_option
from plasmacloud.vmc.model.board import Board, Size
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.host_devices import parse_devices
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Export
from support.wait import DEADLINE_S

UUID = "0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5"
SPEC = VmSpec(name="web", uuid=UUID, image="ticker", hardware=5)
SERVER = HostProcessors(sockets=2, total=Size(64, 512 << 10), address_bits=46, nested_vmx=True)


@pytest.mark.parametrize(
    ("cpus", "gib", "nodes", "bits"), [(32, 256, 1, 0), (33, 8, 2, 0), (8, 257, 2, 0), (8, 990, 2, 42)]
)
def test_a_guest_gets_numa_nodes_and_address_bits_by_its_size(cpus: int, gib: int, nodes: int, bits: int) -> None:
    board = choose_board(replace(SPEC, cpus=cpus, memory_mib=gib << 10), SERVER)
    assert (board.nodes, board.address_bits) == (nodes, bits)


def test_a_host_with_few_address_bits_boots_a_vm_with_a_large_maximum_but_refuses_its_migration() -> None:
    spec, small = replace(SPEC, devices=Devices(max_memory_mib=2 << 20)), HostProcessors(address_bits=39)
    assert choose_board(spec, small).address_bits == 0
    with pytest.raises(ConfigError, match="42 address bits"):
        migrated_board(choose_board(spec, SERVER), small)


def test_only_version_5_has_the_further_enlightenments() -> None:
    def flags(hardware: int, host: HostProcessors) -> set[str]:
        spec = replace(SPEC, hardware=hardware, devices=Devices(guest_type="windows"))
        return set(processor_option(spec, "kvm", choose_board(spec, host)).split(","))

    assert flags(5, HostProcessors()) - flags(4, SERVER) == {
        "hv-tlbflush=on",
        "hv-frequencies=on",
        "hv-stimer-direct=on",
    }
    assert flags(5, SERVER) - flags(5, HostProcessors()) == {"hv-evmcs=on"}


@pytest.mark.parametrize("guest_type", ["generic", "windows"])
def test_a_migration_target_equals_a_numa_guest_that_has_grown(tmp_path: Path, monkeypatch, guest_type: str) -> None:
    async def inspect(board: Board, *sizes: Size) -> tuple[Board, list, list]:
        program = Program(path=qemu.system, arguments=qemu.arguments)
        export, volumes = Export(uuid=UUID, generation=1, name=""), dict.fromkeys(("", "sata", "scsi"), 1 << 20)
        argv = qemu_command(program, spec, export, arrives=True, sizes=volumes, board=board)
        argv += tuple(passthrough_options([Located(it) for it in listed], devices))
        with running(ManagedProcess("qemu", argv, log_path=tmp_path / "log", env=qemu.full_environment())):
            async with connect(f"{run}.ctl", within_s=DEADLINE_S) as monitor:
                for size in sizes:
                    await board_growth.grow(monitor, board, size)
                cpus = [it["props"]["node-id"] for it in await monitor.execute("query-cpus-fast")]
                dimms = [
                    (it["data"]["addr"], it["data"]["node"]) for it in await monitor.execute("query-memory-devices")
                ]
                return await board_growth.read_board(monitor, board), cpus, dimms

    qemu, run = qemu_or_skip(), "vms/web-0b4ba9f0.g1"
    monkeypatch.chdir(tmp_path)
    Path("vms").mkdir()
    Path(f"{run}.seed").write_bytes(bytes(2048))
    listed = parse_devices(["a=emulated:edu,serial=1", "a=emulated:edu,serial=2", "b=usb:0529:0001"])
    disks = tuple(Disk(volume=bus, bus=bus, slot=1) for bus in ("sata", "scsi"))
    devices = Devices(
        guest_type=guest_type, disks=disks, watchdog=True, nic_names=("enp6s18",), max_cpus=7, max_memory_mib=1 << 20
    )
    spec = replace(SPEC, cpus=3, memory_mib=257, devices=devices, cloud_init="digest", screen=True, network="user")
    board = choose_board(spec, HostProcessors(sockets=2, total=Size(4, 4096)))
    grown, cpus, dimms = asyncio.run(inspect(board, Size(4, 385), Size(4, 385), Size(6, 641)))
    assert (grown.size, grown.dimms_mib, sorted(cpus)) == ((6, 641), (128, 256), [0, 0, 0, 1, 1, 1])
    assert asyncio.run(inspect(grown)) == (grown, cpus, dimms)
