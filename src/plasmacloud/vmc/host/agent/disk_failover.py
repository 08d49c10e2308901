"""Reconnects running guests to their volumes when another storage server takes over, or a volume has grown.

After a takeover, the export keeps its name and generation; only the address changes. Requests to the old server fail
within `vmc.host.qemu.nbd_connection.RECONNECT_S`; the guest then pauses, gets new NBD connections, and retries them.

A QEMU that was told to stop its guest waits for outstanding I/O and meanwhile answers only the keeper's monitor. So the
first step is to have the keeper break the old connections.
"""

import contextlib
import os
import time
from collections.abc import Callable

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.agent.disk_connectors import DiskConnectors
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices, stem_of
from plasmacloud.vmc.host.firmware.launcher import StateProcesses
from plasmacloud.vmc.host.protocol import DisconnectDisk, GuestState, GuestView
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.host.qemu.device_options import drives
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError, connect
from plasmacloud.vmc.model.storage_records import Export

log = get_logger("agent")


class DiskFollower:
    """Keeps guests connected to their volumes' current servers. ``monitor_path`` locates a guest's agent monitor."""

    def __init__(
        self,
        keeper: KeeperClient,
        monitor_path: Callable[[GuestView], str],
        connectors: DiskConnectors,
        plugged: PluggedDevices,
        firmware: StateProcesses,
    ) -> None:
        self._keeper = keeper
        self._connectors = connectors
        self._monitor_path = monitor_path
        self._plugged = plugged
        self._firmware = firmware
        self._known: dict[str, object] = {}  # by VM: see `_connection_key`
        self._renewed_ns: dict[str, int] = {}  # by run stem: a salt for the names of new nodes

    def is_behind(self, guest: GuestView | None, export: Export | None) -> bool:
        """Return whether the guest may be using an outdated storage server, size or certificate."""
        if guest is None or export is None or not export.name:
            return False
        if (guest.uuid, guest.generation) != (export.uuid, export.generation):
            return False
        return self._known.get(guest.vm) != self._connection_key(guest, export)

    def _connection_key(self, guest: GuestView, export: Export) -> object:
        salts = guest.server_changes, self._renewed_ns.get(stem_of(guest))
        return export.name, export.address, export.opened_ns, export.volumes, self._connectors.tls.stamp(export), salts

    async def disconnect_disk(self, guest: GuestView, export: Export) -> None:
        """Break the guest's connections to previous storage servers. Raises the errors of `KeeperClient.request`."""
        self._firmware.locate(stem_of(guest), self._plugged.of(guest).devices, export)
        keep = nbd_connection.node_prefix(export)
        await self._keeper.request(DisconnectDisk, vm=guest.vm, generation=guest.generation, keep=keep)

    def renew(self, guest: GuestView) -> None:
        """Have `follow` replace the guest's connections, because QEMU's own attempts come up to 16 s apart."""
        self._renewed_ns[stem_of(guest)] = time.time_ns()

    async def wait_for_flush(self, guest: GuestView) -> None:
        """Wait until a guest that has just paused has no I/O in flight, or until its monitor times out.

        QEMU announces a pause before it drains and flushes the disks, but answers the next command only afterwards.
        """
        if _exists(path := self._monitor_path(guest)):
            with contextlib.suppress(MonitorError):
                async with connect(path) as monitor:
                    await monitor.execute("query-status")

    async def follow(self, guest: GuestView, export: Export) -> None:
        """Connect the guest to the export, unless it is connected already.

        Raises `MonitorError`, `NoCertificate`, and the errors of `disconnect_disk`.
        """
        await self.disconnect_disk(guest, export)
        guest = self._keeper.guests[guest.vm]  # with its new `server_changes`
        connection_key = self._connection_key(guest, export)
        export = replace(export, opened_ns=export.opened_ns + self._renewed_ns.get(stem_of(guest), 0))
        path = self._monitor_path(guest)
        if _exists(path):  # guests started by an older release keep their connection
            async with connect(path) as monitor:
                await self.connect(monitor, guest, export)
        self._known[guest.vm] = connection_key

    async def connect(self, monitor: GuestMonitor, guest: GuestView, export: Export) -> None:
        """Connect each drive, and tell the guest of new sizes. Raises `MonitorError` or `NoCertificate`."""
        plugged = self._plugged.of(guest)
        self._firmware.locate(stem_of(guest), plugged.devices, export)
        connector = await self._connectors.open(monitor, guest, export)
        nodes = await nbd_connection.node_sizes(monitor)
        # A CD that has left the export is about to be ejected, and a disk without nodes has just been unplugged.
        wanted = {
            drive: connector.node(drive)
            for drive in drives(plugged.devices)
            if (drive.volume in export.volumes or not drive.read_only)
            and nbd_connection.connections_of(drive.volume, nodes)
        }
        stale = {
            drive: names
            for drive, node in wanted.items()
            if (names := nbd_connection.connections_of(drive.volume, nodes) - {node["node-name"]})
        }
        if stale and guest.state is not GuestState.STARTING:
            log.info("reconnecting guest to its disk", vm=guest.vm, generation=guest.generation, to=export.address)
        prefix = nbd_connection.node_prefix(export)
        if guest.state is GuestState.RUNNING and any(not name.startswith(prefix) for s in stale.values() for name in s):
            # QEMU would block until its requests to the previous server have failed.
            await self._keeper.wait_for_change(guest, nbd_connection.RECONNECT_S)
        for drive in stale:
            await nbd_connection.attach(monitor, drive, connector)
        now = await nbd_connection.node_sizes(monitor) if stale else nodes
        tops = {drive: nbd_connection.top_node(drive, now) for drive in wanted}
        sizes = {drive.volume: now[node] for drive, node in tops.items()}
        if export.rbd is not None:  # Its nodes grow without a new connection.
            sizes = {volume: max(size, export.volumes.get(volume, 0)) for volume, size in sizes.items()}
        for drive, node in tops.items():
            known = {now[node], plugged.sizes.get(drive.volume, nodes.get(drive.node))}
            if not drive.read_only and known != {sizes[drive.volume]}:
                # The volume has this size already, but only this command notifies the guest.
                await monitor.execute("block_resize", {"node-name": node, "size": sizes[drive.volume]})
        self._plugged.update(guest, sizes=sizes)


def _exists(path: str) -> bool:
    return os.path.lexists(path)
