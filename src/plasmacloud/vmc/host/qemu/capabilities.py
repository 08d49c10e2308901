"""What the installed QEMU offers to new guests. A package update changes that while the host runs."""

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.vmc.host.qemu.cpu_probe import CpuSupport, probe_cpu
from plasmacloud.vmc.host.qemu.hardware_probe import supported_hardware
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu

_LOOK_EVERY_S: Final = 2.0
_PROBE_EVERY_S: Final = 300.0
"""The probes are repeated even for the same QEMU, because its firmware is in other packages and a probe can fail."""

log = get_logger("agent")


class Capabilities(NamedTuple):
    """An installation of QEMU, with the newest hardware version and the processors that it provides."""

    qemu: Qemu
    hardware: int
    cpu: CpuSupport


class InstalledQemu:
    """Keeps ``current`` up to date while `run` runs."""

    def __init__(self, qemu: Qemu, accelerator: str, data_dir: Path) -> None:
        self._accelerator = accelerator
        self._cache = data_dir / "cpu-models.json"
        self.current = self._probe(qemu)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(until_tick_s(_LOOK_EVERY_S))
            await asyncio.to_thread(self.refresh)

    def refresh(self) -> None:
        """Probe QEMU if that is due. A QEMU that does not start changes nothing here; `QemuCheck` reports it."""
        with contextlib.suppress(ConfigError):
            qemu, before = find_qemu(), self.current.qemu
            if qemu.system != before.system:
                return  # Guests are still started with the program that the agent found first.
            if qemu != before:
                log.info("QEMU was updated; guests use it from their next start or migration", qemu=str(qemu))
            if qemu != before or time.monotonic() >= self._probed_s + _PROBE_EVERY_S:
                self.current = self._probe(qemu)

    def _probe(self, qemu: Qemu) -> Capabilities:
        self._probed_s = time.monotonic()
        return Capabilities(qemu, supported_hardware(qemu), probe_cpu(qemu, self._accelerator, self._cache))
