"""Guests that were exported with the manual's commands boot after their import."""

import shutil
import struct
import uuid
from pathlib import Path

import pytest
from foreign_vms import export_by_the_manual

from plasmacloud.guests import ticker, uefi_ticker
from plasmacloud.vmc.host.firmware.ovmf import find_ovmf
from support.cloud import THREE_HOSTS, Cloud

pytestmark = [
    pytest.mark.release("scenarios"),
    pytest.mark.skipif(not (shutil.which("qemu-nbd") and find_ovmf("uefi")), reason="qemu-utils or ovmf is missing"),
]
MIB = 1 << 20
GLOBAL_VARIABLES = uuid.UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c").bytes_le
FIRST_VARIABLE = 100
DISK_ID, FIRST_SECTOR, SECTORS = b"DISK", 2048, 128


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with Cloud(tmp_path_factory.mktemp("cloud"), {"n1": next(iter(THREE_HOSTS.values()))}) as cloud:
        cloud.start()
        yield cloud


def export(directory, root, data, settings=""):
    for name, content in (("root.raw", root), ("data.raw", data)):
        (directory / name).write_bytes(content.ljust(2 * MIB, b"\0"))
    source = export_by_the_manual(directory / "vm", directory / "root.raw", directory / "data.raw")
    with (source / "100.conf").open("a") as configuration:
        configuration.write(settings)
    return source


def boot(cloud, source, name):
    plasma = cloud.on("n1")
    plasma.ok("vm", "import", source, "--as", name, "--network", "none", "--new-identity", "--start", "--within", "2m")
    cloud.wait_until(lambda: "boot 00000001" in plasma.ok("vm", "console", name, "--log").lower(), f"{name} boots")
    plasma.ok("vm", "stop", name, "--force")


@pytest.mark.parametrize("disk", ["scsi0", "scsi1"], ids=["raw", "qcow2"])
def test_a_guest_boots_from_an_exported_volume(cloud, tmp_path, disk):
    program = Path(ticker.__file__).with_suffix(".bin").read_bytes()
    source = export(tmp_path, *(program * (disk == key) for key in ("scsi0", "scsi1")), f"boot: order={disk}\n")
    assert "n1 has no bridge vmbr9" in cloud.on("n1").fails(
        "vm", "import", source, "--network=bridge:vmbr9", "--dry-run"
    )
    boot(cloud, source, disk)


def utf16(text):
    return f"{text}\0".encode("utf-16-le")


def variable(name, value):
    """Return a non-volatile variable as OVMF's authenticated store keeps it."""
    header = struct.pack("<HBxI28xII", 0x55AA, 0x3F, 7, len(utf16(name)), len(value))
    record = header + GLOBAL_VARIABLES + utf16(name) + value
    return record + b"\xff" * (-len(record) % 4)


def test_a_uefi_guest_without_the_fallback_loader_boots_by_its_imported_variables(cloud, tmp_path):
    table = bytes(440) + DISK_ID + struct.pack("<6xB3xII48xH", 0xEF, FIRST_SECTOR, SECTORS, 0xAA55)
    root = table.ljust(MIB, b"\0") + uefi_ticker._system_partition().replace(b"BOOTX64 EFI", b"VENDOR  EFI")
    source = export(tmp_path, root, b"", "bios: ovmf\nefidisk0: local-lvm:vm-100-disk-2,efitype=4m,size=4M\n")
    file = utf16(r"\EFI\BOOT\VENDOR.EFI")
    partition = struct.pack("<BBHIQQ16sBB", 4, 1, 42, 1, FIRST_SECTOR, SECTORS, DISK_ID, 1, 1)
    path = partition + struct.pack("<BBH", 4, 4, 4 + len(file)) + file + b"\x7f\xff\4\0"
    entries = variable("Boot0009", struct.pack("<IH", 1, len(path)) + utf16("vendor") + path)
    entries += variable("BootOrder", struct.pack("<H", 9))
    store = bytearray(find_ovmf("uefi").variables_template.read_bytes())
    store[FIRST_VARIABLE : FIRST_VARIABLE + len(entries)] = entries
    (source / "vm-100-disk-2").write_bytes(store.ljust(4 * MIB, b"\0"))
    boot(cloud, source, "efi")
