"""Asks QEMU which queues of a guest's virtio disks have requests in flight. Its block statistics do not tell."""

from plasmacloud.vmc.host.qemu.monitor import GuestMonitor


async def busy_queues(monitor: GuestMonitor) -> frozenset[tuple[str, int, int]]:
    """Return the device, the number and the count of completed requests of each busy queue.

    Raises `MonitorError`. QEMU has had these commands since 7.2, but may change them, which raises `KeyError`.
    """
    busy = set()
    for device in await monitor.execute("x-query-virtio"):
        if device["name"] in ("virtio-blk", "virtio-scsi"):
            path = device["path"]
            for number in range((await monitor.execute("x-query-virtio-status", {"path": path}))["num-vqs"]):
                queue = await monitor.execute("x-query-virtio-queue-status", {"path": path, "queue": number})
                if queue["inuse"]:
                    busy.add((path, number, queue["used-idx"]))
    return frozenset(busy)
