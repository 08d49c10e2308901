"""Samples a host and its guests, regularly and on request.

Disk counters come over the monitor connection that the agent already holds for watching a guest. The other monitors
admit one client at a time and serve failover, so they are never used for this.
"""

import asyncio
import contextlib
import math
import shutil
import time
from collections.abc import Callable, Mapping
from typing import Final

from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError
from plasmacloud.vmc.host.usage.kernel_counters import KernelCounters, Pair, total
from plasmacloud.vmc.host.usage.samples import HOST, INTERVAL_S, History, Sample, UsageReport
from plasmacloud.vmc.network.traffic import SOCKET, read_traffic

_FRESH_S: Final = 1.0
_ANSWER_S: Final = 1.0


class UsageSampler:
    """Keeps the last hour of usage. ``monitor_of`` returns the open monitor of a VM, if there is one."""

    def __init__(
        self,
        data_dir: DataDir,
        guests: Callable[[], Mapping[str, GuestView]],
        monitor_of: Callable[[str], GuestMonitor | None],
    ) -> None:
        self._data_dir = data_dir
        self._guests = guests
        self._monitor_of = monitor_of
        self._kernel = KernelCounters()
        self._history = History()
        self._turn = asyncio.Lock()
        self._latest: dict[str, Sample] = {}
        self._sampled_s = -math.inf

    async def run(self) -> None:
        """Sample until cancelled."""
        while True:
            await self._sample()
            await asyncio.sleep(INTERVAL_S)

    async def report(self, history_of: str = "") -> UsageReport:
        """Return the current sample of every key, or all samples of the key ``history_of``."""
        await self._sample()
        if not history_of:
            samples = {key: [sample] for key, sample in self._latest.items()}
        else:
            kept, latest = self._history.of(history_of), self._latest.get(history_of)
            samples = {history_of: kept if latest is None or kept[-1:] == [latest] else [*kept, latest]}
        cpus, memory_bytes = self._kernel.size()
        root = shutil.disk_usage("/")
        return UsageReport(
            cpus=cpus, memory_bytes=memory_bytes, samples=samples, root_disk=(root.free, root.used + root.free)
        )

    async def _sample(self) -> None:
        async with self._turn:
            if time.monotonic() < self._sampled_s + _FRESH_S:
                return
            guests = [guest for guest in self._guests().values() if guest.state is not GuestState.ENDED]
            links = await read_traffic(self._data_dir.socket_path(SOCKET), _ANSWER_S)
            disks = await asyncio.gather(*(self._disks(guest.vm) for guest in guests))
            now_s, interfaces = time.time(), self._kernel.interfaces()
            self._latest = {HOST: self._kernel.host(now_s)}
            for guest, drives in zip(guests, disks, strict=True):
                with contextlib.suppress(OSError):  # The process has just ended.
                    cpu_s, resident = self._kernel.process(guest.pid)
                    nics = total(nics_of_guest(guest, links, interfaces))
                    self._latest[guest.uuid] = Sample(now_s, guest.generation, cpu_s, resident, *total(drives), *nics)
            self._history.add(self._latest, now_s)
            self._sampled_s = time.monotonic()

    async def _disks(self, vm: str) -> list[Pair]:
        """Return the bytes read and written by each drive. QEMU does not answer while it waits for storage."""
        if (monitor := self._monitor_of(vm)) is None:
            return []
        try:
            async with asyncio.timeout(_ANSWER_S):
                drives = await monitor.execute("query-blockstats")
        except (MonitorError, TimeoutError):
            return []
        return [(drive["stats"]["rd_bytes"], drive["stats"]["wr_bytes"]) for drive in drives]


def nics_of_guest(guest: GuestView, links: Mapping[str, Pair], interfaces: Mapping[str, Pair]) -> list[Pair]:
    """Return the bytes that a guest has received and sent on each of its switch links and TAP interfaces."""
    run = f"vms/{run_stem(guest.vm, guest.uuid, guest.generation)}"
    found = [pair for path, pair in links.items() if path == run or path.startswith(f"{run}.")]
    taps = [pair for name, pair in interfaces.items() if name.endswith(guest.uuid[:8])]
    return found + [(sent, received) for received, sent in taps]  # The host receives what the guest sends.
