"""Limits the IOPS and bandwidth of a guest's disks with QEMU's throttling.

A limit belongs to the device, so it stays when the NBD connection is replaced. QEMU lifts it while it drains a disk,
so a limit never delays a pause, a live migration or a storage failover.
"""

from plasmacloud.vmc.host.qemu.device_options import drives
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
from plasmacloud.vmc.model.devices import Devices


async def apply_disk_limits(monitor: GuestMonitor, devices: Devices) -> None:
    """Give each disk that the guest has the limits of ``devices``. Raises `MonitorError`."""
    limits = {"iops": devices.disk_iops, "bps": devices.disk_mibps << 20}
    by_direction = dict.fromkeys(("iops_rd", "iops_wr", "bps_rd", "bps_wr"), 0)
    # QEMU names a virtio disk by its path, and the others by their IDs.
    media = {block.get("qdev"): block.get("inserted") for block in await monitor.execute("query-block")}
    for drive in drives(devices):
        medium = media.get(drive.qom_path) or media.get(drive.device)
        if medium and not drive.read_only and any(medium[name] != value for name, value in limits.items()):
            target = {"id": drive.qom_path, "group": drive.device}
            await monitor.execute("block_set_io_throttle", {**target, **limits, **by_direction})
