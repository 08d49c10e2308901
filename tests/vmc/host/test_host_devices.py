"""Host devices on a fake sysfs tree: what is refused, what is bound, and when a device is free."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.agent.guest_launcher import GuestLauncher
from plasmacloud.vmc.host.passthrough import sysfs
from plasmacloud.vmc.host.passthrough.assignment import DeviceBusy, HostDevices
from plasmacloud.vmc.host.passthrough.qemu_devices import passthrough_options
from plasmacloud.vmc.host.passthrough.sysfs import Sysfs, UnusableDevice
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.host_devices import parse_devices
from plasmacloud.vmc.model.records import VmSpec
from support.cli import Cli

FIRST, SECOND, DONGLE = parse_devices(
    ["l4=pci:41:00,id=10DE:27B8", "l4=pci:0000:42:00.0,id=10de:27b8", "key=usb:0529:0001,serial=A1"]
)
CARD = "sys/bus/pci/devices/0000:41:00.0"


class Tree:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.write("proc", interrupts=" 24: 0 IR-PCI-MSI 1-edge")
        for driver in ("vfio-pci", "nouveau"):
            self.write(f"sys/bus/pci/drivers/{driver}", bind="", unbind="")
        self.pci("40:00.0", 7, "0x060400")
        for address, group in (("41:00.0", 7), ("41:00.1", 7), ("42:00.0", 8)):
            self.pci(address, group)

    def write(self, directory: str, **files: str) -> None:
        (self.root / directory).mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (self.root / directory / name).write_text(text)

    def link(self, path: str, target: str) -> None:
        self.write(str(Path(path).parent))
        (self.root / path).symlink_to(self.root / target)

    def pci(self, address: str, group: int, kind: str = "0x030200") -> None:
        path = f"sys/bus/pci/devices/0000:{address}"
        self.write(
            path, vendor="0x10de", device="0x27b8", resource="0x800000000 0xfffffffff 0x14220c", **{"class": kind}
        )
        self.link(f"sys/kernel/iommu_groups/{group}/devices/0000:{address}", path)
        self.link(f"{path}/iommu_group", f"sys/kernel/iommu_groups/{group}")
        self.link(f"{path}/driver", "sys/bus/pci/drivers/nouveau")

    def usb(self, port: str, serial: str, number: int) -> None:
        identity = {"idVendor": "0529", "idProduct": "0001", "bDeviceClass": "00", "serial": serial}
        self.write(f"sys/bus/usb/devices/{port}", **identity, busnum="1", devnum=str(number))

    def child(self, kind: str, name: str, **files: str) -> None:
        self.write(f"{CARD}/{kind}/{name}", **files)
        self.link(f"sys/class/{kind}/{name}", f"{CARD}/{kind}/{name}")

    def overridden(self) -> list[str]:
        return sorted(it.parent.name for it in self.root.glob("sys/bus/pci/devices/*/driver_override"))


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tree:
    monkeypatch.setattr(sysfs, "is_claimed", lambda drive: drive.name == "nvme0n1")
    return Tree(tmp_path)


@pytest.mark.parametrize(
    "entries",
    [
        ["l4=pci:41:00"],
        ["l4=pci:../41:00,id=10de:27b8"],
        ["L 4=emulated:edu"],
        ["a=emulated:ivshmem"],
        [str(FIRST), "audio=pci:41:00.1,id=10de:22bc"],
        [str(DONGLE), "any=usb:0529:0001"],
    ],
)
def test_malformed_and_overlapping_entries_are_refused(entries: list[str]) -> None:
    with pytest.raises(ConfigError):
        parse_devices(entries)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda tree: tree.write(CARD, device="0x1234"), "has the ID 10de:1234"),
        (lambda tree: tree.pci("43:00.0", 7), "shares its IOMMU group with 0000:43:00.0$"),
        (lambda tree: (tree.root / CARD / "iommu_group").unlink(), "no IOMMU group"),
        (lambda tree: tree.write("proc", interrupts=" 24: 0 PCI-MSI"), "no interrupt remapping"),
        (lambda tree: tree.write(CARD, sriov_numvfs="4"), "has virtual functions"),
        (lambda tree: tree.child("net", "eth1", flags="0x1003"), "eth1 is up"),
        (lambda tree: tree.child("block", "nvme0c0n1"), "uses the drive nvme0n1"),
    ],
)
def test_a_device_that_has_changed_or_is_in_use_is_neither_counted_nor_unbound(tree: Tree, change, problem) -> None:
    devices = HostDevices([FIRST], sysfs=Sysfs(tree.root))
    assert devices.counts == {"l4": 1}
    change(tree)
    with pytest.raises(UnusableDevice, match=problem):
        asyncio.run(devices.acquire(["l4"]).__aenter__())
    assert (tree.overridden(), len(devices.check()), devices.counts) == ([], 1, {})


def test_a_device_is_free_only_when_no_start_and_no_process_holds_it(tree: Tree) -> None:
    async def starts() -> None:
        async with devices.acquire(["l4"]) as (card,):
            assert (card.files, tree.overridden()) == ((tree.root / "dev/vfio/7",), ["0000:41:00.0", "0000:41:00.1"])
            async with devices.acquire(["l4"]) as (other,):
                held.extend([card.device, other.device])
        with pytest.raises(DeviceBusy):
            await devices.acquire(["l4"]).__aenter__()
        held.remove(SECOND)
        async with devices.acquire(["l4"]) as (card,):
            assert card.device == SECOND

    held = []
    devices = HostDevices([FIRST, SECOND], lambda: held, Sysfs(tree.root))
    asyncio.run(starts())


def test_a_replugged_usb_device_is_found_by_its_serial_number(tree: Tree) -> None:
    tree.usb("1-1", "B2", 2)
    devices = HostDevices([DONGLE], sysfs=Sysfs(tree.root))
    assert devices.usb_files([FIRST, DONGLE]) == {1: None}
    tree.usb("1-2", "A1", 5)
    assert (devices.check(), devices.usb_files([DONGLE])) == ([], {0: tree.root / "dev/bus/usb/001/005"})


def test_a_guest_with_a_passed_through_nic_does_not_start_in_a_silent_cluster(tree: Tree, monkeypatch) -> None:
    sysfs = Sysfs(tree.root)
    assert not sysfs.locate(FIRST).is_network
    (tree.root / "sys/bus/pci/devices" / sysfs.locate(FIRST).functions[0] / "class").write_text("0x020000\n")
    spec = VmSpec(name="gw", uuid="0" * 32, image="x", devices=Devices(host_devices=(FIRST.name,)))
    monkeypatch.setattr(GuestLauncher, "_create_console_log", AsyncMock())
    monkeypatch.setattr(GuestLauncher, "_startable", AsyncMock(return_value=spec.devices))
    monkeypatch.setattr("plasmacloud.vmc.host.agent.guest_launcher.as_started", lambda spec, _: spec)
    silence = Mock(check=AsyncMock(return_value=True))
    launcher = GuestLauncher(*[Mock()] * 9, HostDevices([FIRST], sysfs=sysfs), silence)
    with pytest.raises(UnusableSpecError, match="plasma backup resume"):
        asyncio.run(launcher.boot(spec, Mock(), Mock(), 1))


def test_storage_controllers_and_large_bars_are_recognised(tree: Tree) -> None:
    assert HostDevices([FIRST], sysfs=Sysfs(tree.root)).storage_names == ()
    tree.write(CARD, **{"class": "0x010802"})
    assert HostDevices([FIRST], sysfs=Sysfs(tree.root)).storage_names == ("l4",)
    options = passthrough_options([Sysfs(tree.root).locate(SECOND)], Devices(firmware="uefi"))
    assert f"name=opt/ovmf/X-PciMmio64Mb,string={128 << 10}" in options


def test_a_drive_reaches_another_project_only_after_an_operator_has_erased_it(tree: Tree, tmp_path) -> None:
    async def start(project):
        devices = HostDevices([FIRST], sysfs=Sysfs(tree.root), data_dir=tmp_path)
        async with devices.acquire(["l4"], project) as (located,):
            return located.device

    assert asyncio.run(start("blog")) == asyncio.run(start("shop")) == FIRST, "a GPU keeps no data"
    tree.write(CARD, **{"class": "0x010802"})
    assert asyncio.run(start("shop")) == asyncio.run(start("shop")) == FIRST
    with pytest.raises(UnusableDevice, match=f"another project.*--erased {FIRST.address}"):
        asyncio.run(start("blog"))
    plasma = Cli("host", "devices", "--data-dir", str(tmp_path), "--erased")
    assert f"{FIRST.address} (shop)" in plasma.fails("l4")
    plasma.ok(FIRST.address)
    assert asyncio.run(start("blog")) == FIRST
    with pytest.raises(UnusableDevice, match="another project"):
        asyncio.run(start("shop"))
