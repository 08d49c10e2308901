"""Runs all checks of a host and publishes their conditions.

The checks and the publisher have threads of their own, so a hung disk is reported even if it blocks the agent's event
loop. They are daemon threads, because a thread that waits for such a disk cannot be joined.
"""

import asyncio
import contextlib
import threading
from pathlib import Path
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE
from plasmacloud.control.condition_publisher import publish_conditions
from plasmacloud.control.conditions import Condition
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices
from plasmacloud.vmc.host.checks.hypervisor import QemuCheck, check_kvm
from plasmacloud.vmc.host.checks.periodic import PeriodicCheck
from plasmacloud.vmc.host.checks.system_disk import HUNG, check_system_disk
from plasmacloud.vmc.host.checks.uplinks import UplinkCheck
from plasmacloud.vmc.host.config import AgentConfig
from plasmacloud.vmc.host.passthrough.assignment import HostDevices
from plasmacloud.vmc.host.protocol import GuestState
from plasmacloud.vmc.model.host_health import bridges_used
from plasmacloud.vmc.qemu_programs import Qemu

_SOURCE: Final = "checks"
_POLL_S: Final = 1.0
_REFRESH_S: Final = 5.0

log = get_logger("agent")


class HostChecks:
    """One of the agent's tasks. Call `run` again if it ends."""

    def __init__(
        self, config: AgentConfig, qemu: Qemu, keeper: KeeperClient, plugged: PluggedDevices, devices: HostDevices
    ) -> None:
        self._host = config.host
        self._keeper = keeper
        self._plugged = plugged
        self._bridges: set[str] = set()
        self._failed_starts: set[tuple[str, int]] = set()
        self._conditions: list[Condition] = []
        qemu_check, uses_kvm = QemuCheck(qemu, lambda: self._failed_starts), config.accelerator == "kvm"
        self._checks = [
            PeriodicCheck(lambda: check_system_disk(Path(config.host.data_dir)), if_hung=HUNG),
            PeriodicCheck(lambda: qemu_check() + (check_kvm() if uses_kvm else [])),
            PeriodicCheck(UplinkCheck(lambda: self._bridges)),
            *([PeriodicCheck(devices.check)] if config.host.devices else []),
        ]

    async def run(self) -> None:
        """Start the threads, and tell them about the host's guests until cancelled."""
        stop = threading.Event()
        work = [*(check.repeat for check in self._checks), self._publish]
        threads = [threading.Thread(target=each, args=(stop,), name="health check", daemon=True) for each in work]
        try:
            for thread in threads:
                thread.start()
            while all(thread.is_alive() for thread in threads):
                view = self._keeper.view
                self._note_guests()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(until_tick_s(_REFRESH_S)):
                        await self._keeper.wait_for_new_view(view)
                if self._keeper.gone.is_set():
                    return
        finally:
            stop.set()

    def _note_guests(self) -> None:
        bridges, failed_starts = set(), set()
        for guest in self._keeper.view.guests:
            if guest.state is not GuestState.ENDED:
                bridges |= bridges_used(guest.segment, self._plugged.of(guest).devices)
            elif not guest.running_ns:
                failed_starts.add((guest.uuid, guest.generation))
        self._bridges, self._failed_starts = bridges - {INTEGRATION_BRIDGE}, failed_starts or self._failed_starts

    def _publish(self, stop: threading.Event) -> None:
        asyncio.run(self._poll_and_publish(stop))

    async def _poll_and_publish(self, stop: threading.Event) -> None:
        async with self._host.store.connect() as client:
            publisher = asyncio.create_task(
                publish_conditions(client, self._host.name, _SOURCE, lambda: self._conditions)
            )
            try:
                while not (stop.is_set() or publisher.done()):
                    before, self._conditions = self._conditions, [it for each in self._checks for it in each.poll()]
                    for condition in set(self._conditions) - set(before):
                        log.warning("a health check fails", kind=condition.kind, problem=condition.message)
                    for condition in set(before) - set(self._conditions):
                        log.info("a condition has ended", kind=condition.kind, problem=condition.message)
                    await asyncio.sleep(until_tick_s(_POLL_S))
            finally:
                await cancel_all(publisher)
