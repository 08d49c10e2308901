"""Reconnects running guests to their disks when another storage server of the pool takes over.

The export keeps its name and generation; only the address changes. Requests to the old server fail within
`vmc.host.qemu.nbd_connection.RECONNECT_S`; the guest then pauses, gets a new NBD connection, and retries them.

A QEMU that was told to stop its guest waits for outstanding I/O and meanwhile answers only the keeper's monitor. So the
first step is to have the keeper break the old connection.
"""

import os
from collections.abc import Callable

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.tls import HostTls
from plasmacloud.vmc.host.protocol import DisconnectDisk, GuestState, GuestView
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.model.records import Export

log = get_logger("agent")


class DiskFollower:
    """Keeps guests connected to their disks' current servers. ``monitor_path`` locates a guest's agent monitor."""

    def __init__(self, keeper: KeeperClient, monitor_path: Callable[[GuestView], str], tls: HostTls) -> None:
        self._keeper = keeper
        self._tls = tls
        self._monitor_path = monitor_path
        self._known: dict[str, tuple[int, str, str]] = {}  # by VM: see `_connection_key`

    def is_behind(self, guest: GuestView | None, export: Export | None) -> bool:
        """Return whether the guest may be using an outdated storage server or certificate."""
        if guest is None or export is None or not export.name:
            return False
        if (guest.uuid, guest.generation) != (export.uuid, export.generation):
            return False
        return self._known.get(guest.vm) != self._connection_key(export)

    def _connection_key(self, export: Export) -> tuple[int, str, str]:
        return export.generation, export.address, self._tls.stamp(needed=export.tls)

    async def disconnect_disk(self, guest: GuestView, export: Export) -> None:
        """Break the guest's connections to previous storage servers. Raises the errors of `KeeperClient.request`."""
        keep = nbd_connection.node_prefix(export)
        await self._keeper.request(DisconnectDisk, vm=guest.vm, generation=guest.generation, keep=keep)

    async def follow(self, guest: GuestView, export: Export) -> None:
        """Connect the guest to the export, unless it is connected already.

        Raises `MonitorError`, `NoCertificate`, and the errors of `disconnect_disk`.
        """
        connection_key = self._connection_key(export)
        await self.disconnect_disk(guest, export)
        path = self._monitor_path(guest)
        if _exists(path):  # guests started by an older release keep their connection
            async with connect(path) as monitor:
                node = nbd_connection.nbd_node(export, await self._tls.for_connecting(monitor, needed=export.tls))
                if await nbd_connection.has_other_connections(monitor, node):
                    log.info(
                        "reconnecting guest to its disk",
                        vm=guest.vm,
                        generation=guest.generation,
                        to=export.address,
                    )
                    if guest.state is GuestState.RUNNING:  # QEMU would block until its requests have failed
                        await self._keeper.wait_for_change(guest, nbd_connection.RECONNECT_S)
                    await nbd_connection.attach(monitor, node)
        self._known[guest.vm] = connection_key


def _exists(path: str) -> bool:
    return os.path.lexists(path)
