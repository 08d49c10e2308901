"""Attaches host devices to QEMU.

A device's address in the guest follows from its position in the VM's list, so it is the same after a failover. USB
devices are always hot-plugged, as descriptors, so QEMU needs no access to their files.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.passthrough.sysfs import Located
from plasmacloud.vmc.host.qemu.device_options import Properties, RootSlot, as_option
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
from plasmacloud.vmc.model.devices import CDROM, ROOT_DISK, Devices
from plasmacloud.vmc.model.host_devices import EMULATED, MAX_PER_VM, USB

_FIRST_CHASSIS: Final = 16
_DEFAULT_WINDOW_MIB: Final = 32 << 10


def passthrough_options(located: Sequence[Located], devices: Devices) -> Iterator[str]:
    """Yield the options for a guest's PCI devices, and for the controller of its USB devices."""
    drives = (ROOT_DISK, CDROM, *devices.drive_volumes)
    boot = {name: index for index, name in enumerate(devices.boot, 1) if name not in drives}
    for number, each in enumerate(it for it in located if it.device.bus != USB):
        port, address = f"hostport{number}", f"addr={RootSlot.HOST_PCI:#x}.{number},multifunction=on"
        yield from ("-device", f"pcie-root-port,id={port},chassis={_FIRST_CHASSIS + number},hotplug=off,{address}")
        if each.device.bus == EMULATED:
            yield from ("-device", f"{each.device.id},bus={port}")
        for function, host in enumerate(each.functions):
            device: Properties = {"driver": "vfio-pci", "sysfsdev": f"/sys/bus/pci/devices/{host}", "bus": port}
            device |= {"addr": f"0.{function}", "multifunction": len(each.functions) > 1}
            yield from as_option(device | ({"bootindex": index} if (index := boot.pop(each.device.name, 0)) else {}))
    if any(each.device.bus == USB for each in located):
        yield from ("-device", f"qemu-xhci,id=hostusb,p2={MAX_PER_VM},p3={MAX_PER_VM},addr={RootSlot.HOST_USB:#x}")
    # Each port's window is aligned to its largest BAR, and the emulated devices need some space too.
    window_mib = 1 << sum(1 << (each.bar_bytes >> 20).bit_length() for each in located).bit_length()
    if devices.firmware != "bios" and window_mib > _DEFAULT_WINDOW_MIB:
        yield from ("-fw_cfg", f"name=opt/ovmf/X-PciMmio64Mb,string={window_mib}")


async def attach_usb(monitor: GuestMonitor, position: int, file: Path | None, present: Collection[str]) -> None:
    """Connect a port to a device file, unless QEMU has it among the ``present``. Raises `MonitorError` or `OSError`.

    Without a file, nothing changes: QEMU notices an unplugged device by itself.
    """
    prefix = f"hostusb{position}-"
    if file is None or (name := f"{prefix}{file.parent.name}-{file.name}") in present:
        return
    for stale in (each for each in present if each.startswith(prefix)):
        await monitor.execute("device_del", {"id": stale})
    descriptor = os.open(file, os.O_RDWR)
    try:
        monitor.send_descriptor(descriptor)
        fdset = (await monitor.execute("add-fd"))["fdset-id"]
    finally:
        os.close(descriptor)
    try:
        place = {"bus": "hostusb.0", "port": str(position + 1), "hostdevice": f"/dev/fdset/{fdset}"}
        await monitor.execute("device_add", {"driver": "usb-host", "id": name, **place})
    finally:
        await monitor.execute("remove-fd", {"fdset-id": fdset})
