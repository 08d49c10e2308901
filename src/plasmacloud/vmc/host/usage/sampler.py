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

from plasmacloud.base.control_groups import cpu_statistics
from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError
from plasmacloud.vmc.host.usage.kernel_counters import KernelCounters, Pair, total
from plasmacloud.vmc.host.usage.samples import HOST, INTERVAL_S, History, Sample, UsageReport, nearest
from plasmacloud.vmc.host.usage.wait_counters import WaitCounters
from plasmacloud.vmc.host.usage.wait_meter import DriveCounters, Limits, Reading, WaitMeter
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.network.traffic import SOCKET, read_traffic

_FRESH_S: Final = 1.0
_RECENT_S: Final = 3.0
"""A report about a period may end this long ago, which bounds the cost of many open pages."""
_ANSWER_S: Final = 1.0


class UsageSampler:
    """Keeps the last hour of usage. ``monitor_of`` returns the open monitor of a VM, if there is one."""

    def __init__(
        self,
        data_dir: DataDir,
        guests: Callable[[], Mapping[str, GuestView]],
        monitor_of: Callable[[str], GuestMonitor | None],
        devices_of: Callable[[GuestView], Devices],
    ) -> None:
        self._data_dir = data_dir
        self._guests = guests
        self._monitor_of = monitor_of
        self._devices_of = devices_of
        self._kernel = KernelCounters()
        self._waits = WaitCounters()
        self._meters: dict[int, WaitMeter] = {}  # by process
        self._history = History()
        self._turn = asyncio.Lock()
        self._latest: dict[str, Sample] = {}
        self._sampled_s = -math.inf

    async def run(self) -> None:
        """Sample until cancelled."""
        while True:
            await self._sample()
            await asyncio.sleep(INTERVAL_S)

    async def report(self, history_of: str = "", period_s: float = 0.0) -> UsageReport:
        """Return the current sample of every key, or all samples of the key ``history_of``.

        With a period, every other key has its samples from the beginning and from the end of that period.
        """
        await self._sample(_RECENT_S if period_s else _FRESH_S)
        samples = {} if history_of else {key: [sample] for key, sample in self._latest.items()}
        if period_s:
            samples = {key: [nearest(self._samples_of(key), period_s), last] for key, last in self._latest.items()}
        if history_of:
            samples[history_of] = self._samples_of(history_of)
        cpus, memory_bytes = self._kernel.size()
        root = shutil.disk_usage("/")
        return UsageReport(
            cpus=cpus,
            memory_bytes=memory_bytes,
            samples=samples,
            root_disk=(root.free, root.used + root.free),
            vms={guest.uuid: guest.vm for guest in self._guests().values()} if period_s else {},
        )

    def _samples_of(self, key: str) -> list[Sample]:
        kept, latest = self._history.of(key), self._latest.get(key)
        return kept if latest is None or kept[-1:] == [latest] else [*kept, latest]

    async def _sample(self, fresh_s: float = _FRESH_S) -> None:
        async with self._turn:
            if time.monotonic() < self._sampled_s + fresh_s:
                return
            guests = [guest for guest in self._guests().values() if guest.state is not GuestState.ENDED]
            links = await read_traffic(self._data_dir.socket_path(SOCKET), _ANSWER_S)
            disks = await asyncio.gather(*(self._disks(guest.vm) for guest in guests))
            now_s, at_s, interfaces = time.time(), time.monotonic(), self._kernel.interfaces()
            link_load = self._waits.link_load(interfaces, at_s)
            self._latest = {HOST: self._kernel.host(now_s)}
            self._meters = {guest.pid: self._meters.get(guest.pid) or WaitMeter() for guest in guests}
            for guest, drives in zip(guests, disks, strict=True):
                with contextlib.suppress(OSError):  # The process has just ended.
                    nics = tuple(nics_of_guest(guest, links, interfaces))
                    reading = self._waits.process(guest.pid, at_s)
                    reading = reading._replace(drives=drives, nics=nics, link_load=link_load)
                    self._latest[guest.uuid] = self._guest_sample(guest, reading, now_s)
            self._history.add(self._latest, now_s)
            self._sampled_s = time.monotonic()

    def _guest_sample(self, guest: GuestView, reading: Reading, now_s: float) -> Sample:
        drives, (cpu_s, resident) = reading.drives.values(), self._kernel.process(guest.pid)
        read, written = total((drive.read_bytes, drive.written_bytes) for drive in drives)
        received, sent = total(reading.nics)
        limits, meter = Limits.of(self._devices_of(guest)), self._meters[guest.pid]
        if (limits.cpus or meter.has_had_cpu_limit) and (statistics := cpu_statistics(guest.pid)):
            reading = reading._replace(throttled_s=statistics.throttled_s, cpu_s=cpu_s)
        return Sample(
            now_s,
            guest.generation,
            cpu_s,
            resident,
            read,
            written,
            received,
            sent,
            sum(drive.transfers + drive.flushes for drive in drives) if drives else None,
            sum(drive.latency_s for drive in drives) if drives else None,
            meter.add(reading, limits),
        )

    async def _disks(self, vm: str) -> dict[str, DriveCounters]:
        """Return the counters of each drive. QEMU does not answer while it waits for storage."""
        if (monitor := self._monitor_of(vm)) is None:
            return {}
        try:
            async with asyncio.timeout(_ANSWER_S):
                drives = await monitor.execute("query-blockstats")
        except (MonitorError, TimeoutError):
            return {}
        return {drive.get("qdev") or drive["device"]: _counters(drive["stats"]) for drive in drives}


def _counters(stats: Mapping[str, int]) -> DriveCounters:
    latency_ns = stats["rd_total_time_ns"] + stats["wr_total_time_ns"] + stats["flush_total_time_ns"]
    transfers = stats["rd_operations"] + stats["wr_operations"]
    return DriveCounters(stats["rd_bytes"], stats["wr_bytes"], transfers, stats["flush_operations"], latency_ns / 1e9)


def nics_of_guest(guest: GuestView, links: Mapping[str, Pair], interfaces: Mapping[str, Pair]) -> list[Pair]:
    """Return the bytes that a guest has received and sent on each of its switch links and TAP interfaces."""
    run = f"vms/{run_stem(guest.vm, guest.uuid, guest.generation)}"
    found = [pair for path, pair in links.items() if path == run or path.startswith(f"{run}.")]
    taps = [pair for name, pair in interfaces.items() if name.endswith(guest.uuid[:8])]
    return found + [(sent, received) for received, sent in taps]  # The host receives what the guest sends.
