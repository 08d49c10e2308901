"""Guests that run follow their disk when another server of the pool takes it over.

Nothing else about them changes: the export has the same name and generation, at another address. What a guest had asked
of the old server fails within `vmc.host.qemu.nbd_connection.RECONNECT_S`; then it stands still, gets its new way, and
asks again.

A QEMU that was told to stop its guest waits for what that has asked, and listens to nobody meanwhile but its keeper. So
the keeper breaks the old way off, first of all.
"""

import os
from collections.abc import Callable

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.tls import HostTls
from plasmacloud.vmc.host.protocol import GuestState, GuestView, HangUp
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.model.records import Export

log = get_logger("agent")


class DiskFollower:
    """``monitor_path``: the agent's monitor of a guest."""

    def __init__(self, keeper: KeeperClient, monitor_path: Callable[[GuestView], str], tls: HostTls) -> None:
        self._keeper = keeper
        self._tls = tls
        self._monitor_path = monitor_path
        self._known: dict[str, tuple[int, str, str]] = {}  # by VM: see `_way_to`

    def is_behind(self, guest: GuestView | None, export: Export | None) -> bool:
        """Whether the guest may use another server than the one that has its disk now, or an old certificate."""
        if guest is None or export is None or not export.name:
            return False
        if (guest.uuid, guest.generation) != (export.uuid, export.generation):
            return False
        return self._known.get(guest.vm) != self._way_to(export)

    def _way_to(self, export: Export) -> tuple[int, str, str]:
        return export.generation, export.address, self._tls.stamp(needed=export.tls)

    async def hang_up(self, guest: GuestView, export: Export) -> None:
        """Have it wait no longer for a server that had its disk. Raises as `KeeperClient.order`."""
        keep = nbd_connection.way_name(export)
        await self._keeper.order(HangUp, vm=guest.vm, generation=guest.generation, keep=keep)

    async def follow(self, guest: GuestView, export: Export) -> None:
        """Give it the way to the export, if it does not have it.

        Raises `MonitorError` and `NoCertificate`, and as `hang_up`.
        """
        way_to = self._way_to(export)
        await self.hang_up(guest, export)
        path = self._monitor_path(guest)
        if _exists(path):  # else it is from an older release, and keeps the way that it has
            async with connect(path) as monitor:
                way = nbd_connection.way(export, await self._tls.for_connecting(monitor, needed=export.tls))
                if await nbd_connection.has_others(monitor, way):
                    log.info(
                        "a guest gets another way to its disk",
                        vm=guest.vm,
                        generation=guest.generation,
                        to=export.address,
                    )
                    if guest.state is GuestState.RUNNING:  # QEMU would stand still until its requests have failed
                        await self._keeper.news_of(guest, nbd_connection.RECONNECT_S)
                    await nbd_connection.attach(monitor, way)
        self._known[guest.vm] = way_to


def _exists(path: str) -> bool:
    return os.path.lexists(path)
