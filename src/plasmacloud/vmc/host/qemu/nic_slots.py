"""The PCI bridges and the ACPI table that put named NICs into the places of `model.nic_names`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.qemu.device_options import Properties
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.nic_names import nic_places
from plasmacloud.vmc.model.records import VmSpec

_FIRST_BUS: Final = 2
"""Firmware numbers buses in the order of their addresses, and the bridge for hot-plug comes first."""


def named_address(devices: Devices, slot: int) -> Properties:
    """Return the properties that place a NIC, or none if it has no name."""
    if (place := nic_places(devices.nic_names).get(slot)) is None:
        return {}
    return {"bus": f"bus{place.bus}" if place.bus else "pcie.0", "addr": f"{place.address:#x}"}


def slot_options(devices: Devices, run: str, root_slot: int = 0x1E) -> Iterator[str]:
    """Yield the options that must precede the NICs. A chain of bridges reaches the highest bus number."""
    last_bus = max((place.bus for place in nic_places(devices.nic_names).values()), default=0)
    for bus in range(_FIRST_BUS, last_bus + 1):
        address = f"addr={root_slot:#x}" if bus == _FIRST_BUS else f"bus=bus{bus - 1},addr=0x1f"
        yield from ("-device", f"i82801b11-bridge,id=bus{bus},{address}")
    if slot_table(devices):
        yield from ("-acpitable", f"sig=SSDT,oem_table_id=NICSLOTS,data={run}.acpi")


def slot_table(devices: Devices) -> bytes:
    r"""Return the AML code that numbers the slots. QEMU has no option for that on the root bus.

    In ASL, each entry reads ``Device (\_SB.PCI0.NICn) { Name (_ADR, address << 16) Name (_SUN, number) }``.
    """
    table = b""
    for slot, place in nic_places(devices.nic_names).items():
        if place.slot_number:
            body = b"\\/\x03_SB_PCI0NIC%d" % slot
            for name, value in ((b"_ADR", place.address << 16), (b"_SUN", place.slot_number)):
                body += b"\x08" + name + b"\x0c" + value.to_bytes(4, "little")
            table += b"\x5b\x82" + bytes([len(body) + 1]) + body
    return table


def write_slot_table(directory: Path, spec: VmSpec, generation: int) -> None:
    """Write the file that `slot_options` names, if the VM needs one. Raises `ConfigError`."""
    if table := slot_table(spec.devices):
        with reported_as(ConfigError, f"{spec.name}: cannot write its ACPI table"):
            (directory / f"{run_stem(spec.name, spec.uuid, generation)}.acpi").write_bytes(table)
