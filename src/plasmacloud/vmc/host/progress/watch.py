"""Observes all running guests of this host, repairs what it can, and describes the rest as conditions."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.hang_clock import read_activity
from plasmacloud.base.logging import get_logger
from plasmacloud.control.conditions import Condition
from plasmacloud.vmc.host.agent.plugged_devices import stem_of
from plasmacloud.vmc.host.progress.disk_sockets import DiskSocket, DiskSockets
from plasmacloud.vmc.host.progress.storage_probe import storage_works
from plasmacloud.vmc.host.progress.tracker import INTERVAL_S, ProgressTracker
from plasmacloud.vmc.host.progress.virtio_queues import busy_queues
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError
from plasmacloud.vmc.model.devices import Nic
from plasmacloud.vmc.model.live_restores import ARRIVALS, AWAITS_BACKUP
from plasmacloud.vmc.model.network_names import bridge_of, tap_name
from plasmacloud.vmc.model.records import DISK_STALL, QEMU_STALL
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.network.tap_repair import repair_tap
from plasmacloud.vmc.storage.shared.tls import PoolTls

_QUERY_S: Final = 2.0

log = get_logger("agent")


class RunningGuest(NamedTuple):
    """A guest to observe. ``nics`` is empty while they may be changing."""

    guest: GuestView
    export: Export
    nics: Sequence[Nic]
    monitor: GuestMonitor | None


class ProgressWatch:
    """One of the agent's tasks. ``changed`` is set when a guest needs a new report or a restart."""

    def __init__(self, tls: PoolTls, changed: asyncio.Event) -> None:
        self._tls = tls
        self._changed = changed
        self._sockets = DiskSockets()
        self._trackers: dict[str, ProgressTracker] = {}  # by run stem
        self.conditions: tuple[Condition, ...] = ()
        self.reconnect: Callable[[GuestView], None] = lambda _guest: None
        """Called for a guest that waits for QEMU's next attempt to reconnect, although its storage works again."""

    def tracker(self, guest: GuestView) -> ProgressTracker:
        """Return the evidence about a guest."""
        tracker = self._trackers.get(stem_of(guest)) or ProgressTracker()
        tracker.observe_monitor(guest.silent_since_s)
        return tracker

    async def run(self, running: Callable[[], Sequence[RunningGuest]]) -> None:
        """Observe until cancelled."""
        try:
            while True:
                await self.observe(running())
                await asyncio.sleep(INTERVAL_S)
        finally:  # Findings must not outlast the observations.
            self._trackers, self.conditions = {}, ()

    async def observe(self, running: Sequence[RunningGuest]) -> None:
        """Observe each guest once."""
        self._trackers = {stem_of(each.guest): self.tracker(each.guest) for each in running}
        detached = [condition for each in running for condition in _repair_nics(each)]
        ports = {parse_address(each.export.address).port for each in running if each.export.rbd is None}
        sockets = self._sockets.read([each.guest.pid for each in running], ports)
        stalls = await asyncio.gather(*(self._observe_guest(each, sockets[each.guest.pid]) for each in running))
        conditions = (*detached, *filter(None, stalls))
        for condition in conditions:
            if condition not in self.conditions:
                log.warning(f"this host {condition.message}", vm=condition.subject)
        if conditions or self.conditions:
            self._changed.set()
        self.conditions = conditions

    async def _observe_guest(self, running: RunningGuest, sockets: frozenset[DiskSocket]) -> Condition | None:
        guest, tracker = running.guest, self._trackers[stem_of(running.guest)]
        tracker.observe_sockets(sockets)
        is_cut_off = guest.state is GuestState.BLOCKED and tracker.has_lost_connection
        if is_cut_off and await storage_works(running.export, self._tls):
            tracker.forget_lost_connections()
            self.reconnect(guest)
            self._changed.set()
        if guest.silent_since_s:
            activity = read_activity(guest.pid)
            may_wait = activity.is_stopped or ARRIVALS in running.export.volumes  # No probe covers the missing blocks.
            works = not may_wait and await storage_works(running.export, self._tls)
            tracker.observe_silence(time.monotonic(), activity, storage_works=works)
        elif tracker.needs_queues or running.export.rbd:
            queues: frozenset[object] = frozenset()
            if running.monitor is not None and guest.state is GuestState.RUNNING:
                with contextlib.suppress(MonitorError, TimeoutError, KeyError):
                    async with asyncio.timeout(_QUERY_S):
                        queues = await busy_queues(running.monitor)
            (tracker.observe_requests if running.export.rbd else tracker.observe_queues)(queues)
        if tracker.stall == QEMU_STALL:
            message = f"has a QEMU process that does not respond, for the VM {guest.vm}"
            return Condition(kind="qemu-hung", subject=guest.vm, message=message, down=True)
        if tracker.stall == DISK_STALL:
            storage = "Ceph" if running.export.rbd else f"the storage server {running.export.address}"
            message = f"gets no reply from {storage}, so {guest.vm} is stalled"
            command = "plasma pool list"
            if running.export.awaits_backup:
                message, command = f"runs {guest.vm}, which is stalled: {AWAITS_BACKUP}", f"plasma vm show {guest.vm}"
            return Condition(kind="guest-stalled", subject=guest.vm, message=message, down=True, command=command)
        return None


def _repair_nics(running: RunningGuest) -> Iterator[Condition]:
    """Reattach the guest's NICs to their bridges, and yield a condition for each that stays detached."""
    guest = running.guest
    for nic in running.nics:
        if bridge := bridge_of(nic.network):
            try:
                if repair_tap(tap_name(guest.uuid, nic.network, nic.slot), bridge, nic.vlan):
                    log.info("restored a guest's connection to its bridge", vm=guest.vm, bridge=bridge, slot=nic.slot)
            except (ConfigError, OSError) as error:
                message = f"cannot attach {guest.vm} to the bridge {bridge}: {error}"
                command = f"plasma vm migrate {guest.vm}"
                yield Condition(kind="guest-nic", subject=guest.vm, message=message, command=command)
