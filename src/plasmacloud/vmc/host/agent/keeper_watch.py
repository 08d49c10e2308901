"""The agent's watchdog for the keeper.

The keeper kills an unresponsive agent. Conversely, a hung keeper can neither renew the host's lease nor pause the
guests before it expires, so the agent pauses them through QEMU's second monitor. They are resumed in the usual way once
the keeper responds again.
"""

import asyncio

from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient, KeeperTimeout
from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.protocol import GetView, GuestState, GuestView
from plasmacloud.vmc.host.qemu.monitor import MonitorError, connect

_PAUSED_WITHIN_S = 5.0
"""QEMU may be slow for the same reason as the keeper."""

log = get_logger("agent")


class KeeperWatch:
    """Pings the keeper and pauses its guests if it hangs. ``ttl_s`` is the TTL of the host's lease."""

    def __init__(self, keeper: KeeperClient, data_dir: DataDir, ttl_s: float) -> None:
        self._keeper = keeper
        self._data_dir = data_dir
        self._ttl_s = ttl_s

    async def run(self) -> None:
        silent = False
        while True:
            ttl_s = self._keeper.view.lease_ttl_s or self._ttl_s
            try:
                await self._keeper.request(GetView, answer_within_s=ttl_s / 3)
                silent = False
            except KeeperTimeout as error:
                if not silent:
                    log.error("the keeper is not responding; pausing its guests", problem=str(error))
                    running = [guest for guest in self._keeper.guests.values() if guest.state is GuestState.RUNNING]
                    await asyncio.gather(*map(self._pause, running), return_exceptions=True)
                silent = True
            await asyncio.sleep(until_tick_s(min(ttl_s / 4, 1.0)))  # The keeper kills an agent that is silent for long.

    async def _pause(self, guest: GuestView) -> None:
        path = self._data_dir.socket_path(f"vms/{run_stem(guest.vm, guest.uuid, guest.generation)}.qmp")
        try:
            async with asyncio.timeout(_PAUSED_WITHIN_S), connect(path, within_s=_PAUSED_WITHIN_S) as monitor:
                await monitor.execute("stop")
        except (MonitorError, TimeoutError) as error:
            log.error("a guest could not be paused", vm=guest.vm, problem=str(error) or type(error).__name__)
