"""Finds host devices in sysfs, checks that a guest may have them, and binds them to vfio-pci. Every call blocks.

Nothing is remembered, because addresses and IOMMU groups change when cards are added or the machine reboots.
"""

import contextlib
import errno
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.vmc.model.host_devices import PCI, USB, HostDevice

_VFIO: Final = "vfio-pci"
_BRIDGE_CLASS: Final = "0x0604"
_STORAGE_CLASSES: Final = ("0x01", "0x0c04")
"""Mass storage and Fibre Channel."""
_NETWORK_CLASS: Final = "0x02"
_USB_CONTROLLER_CLASS: Final = "0x0c03"
"""Drives can be plugged into it. The USB-C function of a graphics card does not count."""
_USB_STORAGE, _USB_HUB = "08", "09"
_IFF_UP, _IORESOURCE_MEM_64 = 0x1, 0x100000
_BARS: Final = 6
_MODPROBE_S: Final = 30.0


class UnusableDevice(ConfigError):
    """A host device is missing, or must not be given to a guest."""


class Located(NamedTuple):
    """A usable device. ``files`` are those of its IOMMU groups, or its USB device file."""

    device: HostDevice
    files: tuple[Path, ...] = ()
    is_storage: bool = False
    functions: tuple[str, ...] = ()
    bar_bytes: int = 0  # the size of its 64-bit BARs
    is_network: bool = False


class Sysfs:
    """The devices of the machine whose /sys, /proc and /dev are below ``root``."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._pci = root / "sys/bus/pci"
        self._usb = root / "sys/bus/usb/devices"

    def locate(self, device: HostDevice) -> Located:
        """Find and check a device, without changing anything. Raises `UnusableDevice`."""
        with reported_as(UnusableDevice, "it cannot be inspected", OSError, ValueError):
            if device.bus == PCI:
                return self._locate_pci(device)
            return self._locate_usb(device) if device.bus == USB else Located(device)

    def candidates(self, name: str) -> Iterator[tuple[HostDevice, str]]:
        """Yield an entry with this name for each device other than bridges and hubs, and its driver or product name."""
        for path in sorted(self._pci.glob("devices/*")):
            if not _read(path / "class").startswith("0x06"):
                is_whole = path.suffix == ".0" and not (path / "physfn").exists()
                address = path.stem if is_whole else path.name
                yield HostDevice(name=name, bus=PCI, id=_pci_id(path), address=address), _driver(path)
        for path in self._usb_devices():
            serial = text if re.fullmatch(r"[\w.:-]+", text := _read(path / "serial"), re.ASCII) else ""
            entry = HostDevice(name=name, bus=USB, id=_usb_id(path), serial=serial, address="" if serial else path.name)
            yield entry, _read(path / "product")

    def bind(self, device: HostDevice) -> Located:
        """Check a device again, and take its PCI functions from their drivers. Raises `UnusableDevice`.

        They stay with vfio-pci until the host reboots, so that no driver of the host meets what a guest left in them.
        """
        located = self.locate(device)
        with reported_as(UnusableDevice, f"it cannot be bound to {_VFIO}", OSError, subprocess.SubprocessError):
            for path in (self._pci / "devices" / function for function in located.functions):
                if not (self._pci / "drivers" / _VFIO).exists():
                    subprocess.run(["modprobe", _VFIO], check=True, capture_output=True, timeout=_MODPROBE_S)
                if (driver := _driver(path)) != _VFIO:
                    (path / "driver_override").write_text(_VFIO)
                    if driver:
                        (path / "driver/unbind").write_text(path.name)
                    (self._pci / "drivers" / _VFIO / "bind").write_text(path.name)
        return located

    def _locate_pci(self, device: HostDevice) -> Located:
        paths = sorted(self._pci.glob(f"devices/{device.address}*"))
        if not paths:
            raise UnusableDevice(f"there is no PCI device at {device.address}")
        if (found := _pci_id(paths[0])) != device.id:
            raise UnusableDevice(f"the device at {device.address} has the ID {found}")
        if not all((path / "iommu_group").exists() for path in paths):
            raise UnusableDevice("it has no IOMMU group; enable VT-d or AMD-Vi, and on Intel boot with intel_iommu=on")
        if " IR-" not in _read(self._root / "proc/interrupts"):
            raise UnusableDevice("the host has no interrupt remapping")
        groups, functions = sorted({(it / "iommu_group").resolve() for it in paths}), tuple(it.name for it in paths)
        members = (member for group in groups for member in (group / "devices").iterdir())
        endpoints = {it.name for it in members if not _read(it / "class").startswith(_BRIDGE_CLASS)}
        if others := sorted(endpoints.difference(functions)):
            raise UnusableDevice(f"it shares its IOMMU group with {', '.join(others)}")
        for path in paths:
            if path.name not in endpoints or _read(path / "sriov_numvfs") not in ("", "0"):
                raise UnusableDevice(f"{path.name} is a bridge or has virtual functions, so other devices depend on it")
            self._refuse_if_used(path)
        bars = [
            [int(it, 16) for it in bar.split()] for at in paths for bar in _read(at / "resource").splitlines()[:_BARS]
        ]
        classes = [_read(path / "class") for path in paths]
        return Located(
            device,
            files=tuple(self._root / "dev/vfio" / group.name for group in groups),
            is_storage=classes[0].startswith(_USB_CONTROLLER_CLASS)
            or any(it.startswith(_STORAGE_CLASSES) for it in classes),
            is_network=any(it.startswith(_NETWORK_CLASS) for it in classes),
            functions=functions,
            bar_bytes=sum(last + 1 - first for first, last, flags in bars if flags & _IORESOURCE_MEM_64),
        )

    def _usb_devices(self) -> list[Path]:
        return [it.parent for it in sorted(self._usb.glob("*/bDeviceClass")) if _read(it) != _USB_HUB]

    def _locate_usb(self, device: HostDevice) -> Located:
        paths = [it for it in self._usb_devices() if _usb_id(it) == device.id and device.address in ("", it.name)]
        paths = [it for it in paths if device.serial in ("", _read(it / "serial"))]
        if len(paths) != 1:
            raise UnusableDevice("several devices match; add serial= or port=" if paths else "it is not plugged in")
        self._refuse_if_used(path := paths[0])
        file = self._root / f"dev/bus/usb/{int(_read(path / 'busnum')):03}/{int(_read(path / 'devnum')):03}"
        return Located(device, (file,), _USB_STORAGE in map(_read, path.glob("*:*/bInterfaceClass")))

    def _refuse_if_used(self, path: Path) -> None:
        for nic in self._below(path, "net"):
            if int(_read(nic / "flags"), 16) & _IFF_UP:
                raise UnusableDevice(f"the host's network interface {nic.name} is up")
        for drive in self._below(path, "block"):
            name = re.sub(r"^(nvme\d+)c\d+", r"\1", drive.name)  # With multipath, a controller has only hidden paths.
            if is_claimed(self._root / "dev" / name):
                raise UnusableDevice(f"the host uses the drive {name}")

    def _below(self, path: Path, kind: str) -> list[Path]:
        parent = path.resolve()
        return [each for each in sorted(self._root.glob(f"sys/class/{kind}/*")) if parent in each.resolve().parents]


def is_claimed(drive: Path) -> bool:
    """Return whether a mount, swap, RAID, LVM or LUKS holds a drive or one of its partitions. Raises `OSError`."""
    try:
        os.close(os.open(drive, os.O_RDONLY | os.O_EXCL | os.O_NONBLOCK))
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.ENOMEDIUM):
            raise
        return error.errno == errno.EBUSY
    return False


def _read(attribute: Path) -> str:
    with contextlib.suppress(FileNotFoundError):
        return attribute.read_text(errors="replace").strip()
    return ""


def _driver(path: Path) -> str:
    return (path / "driver").resolve().name if (path / "driver").exists() else ""


def _pci_id(path: Path) -> str:
    return ":".join(_read(path / part).removeprefix("0x") for part in ("vendor", "device"))


def _usb_id(path: Path) -> str:
    return f"{_read(path / 'idVendor')}:{_read(path / 'idProduct')}"
