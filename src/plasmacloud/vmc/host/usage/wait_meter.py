"""Turns successive readings of a guest's counters into the time that it has waited for each resource. Pure."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from plasmacloud.vmc.host.usage.samples import Waits
from plasmacloud.vmc.model.devices import Devices

_SATURATED: Final = 0.8
"""A limit or a link that is used to this share holds traffic back, because traffic comes in bursts."""
_EXHAUSTED: Final = 0.9
"""A guest that uses this share of its CPU limit would get no more CPU time on an idle host."""
_BUSY_NIC: Final = 125_000
"""A guest with fewer bytes per second than this does not depend on a saturated link."""
_LONGEST_FAULT_S: Final = 0.02


class DriveCounters(NamedTuple):
    """QEMU's totals for one drive. ``latency_s`` is the sum over all requests, including their time in the throttle."""

    read_bytes: int
    written_bytes: int
    transfers: int
    flushes: int
    latency_s: float


class Limits(NamedTuple):
    """A guest's own limits. 0 means none."""

    disk_iops: int = 0
    disk_bytes_per_s: int = 0
    cpus: float = 0.0
    nic_bytes_per_s: float = 0.0

    @classmethod
    def of(cls, devices: Devices) -> "Limits":
        return cls(devices.disk_iops, devices.disk_mibps << 20, devices.cpu_limit, devices.net_limit_mbit * 125_000)


class Reading(NamedTuple):
    """A guest's counters at a monotonic time. Whatever could not be read is empty or None."""

    at_s: float
    run_delays_s: Mapping[int, float] = {}
    """How long each thread was runnable, but did not run. This includes ``throttled_s``."""
    throttled_s: float | None = None
    """The time that a CPU limit has held it back, if it has had one. This is a sum over the host's CPUs."""
    drives: Mapping[str, DriveCounters] = {}
    major_faults: int = 0
    is_swapped: bool | None = None
    memory_stall_s: float | None = None
    """The memory pressure of its control group, which other processes may share."""
    nics: tuple[tuple[int, int], ...] = ()
    link_load: float = 0.0
    """The use of the host's busiest link since the previous reading, as a share of its speed."""
    cpu_s: float = 0.0


class WaitMeter:
    """Accumulates the waits of one QEMU process. No wait grows faster than time passes."""

    def __init__(self) -> None:
        self._last: Reading | None = None
        self._totals = dict.fromkeys(Waits.__struct_fields__, 0.0)

    @property
    def has_had_cpu_limit(self) -> bool:
        return self._last is not None and self._last.throttled_s is not None

    def add(self, new: Reading, limits: Limits) -> Waits:
        """Return the totals after this reading. A wait that it does not show is None."""
        old, self._last = self._last or new, new
        if not new.drives:  # QEMU was silent. The next answer covers the time since its last one.
            self._last = new._replace(drives=old.drives)
        parts = _cpu(old, new, limits) | _disk(old, new, limits) | _memory(old, new) | _network(old, new, limits)
        for name, waited_s in parts.items():
            self._totals[name] += max(0.0, min(waited_s, new.at_s - old.at_s))
        return Waits(**{name: self._totals[name] for name in parts})


def _cpu(old: Reading, new: Reading, limits: Limits) -> dict[str, float]:
    """Take the most delayed thread. An average would hide the one busy vCPU of a large guest."""
    if not new.run_delays_s:
        return {}
    delay_s = max(delay_s - old.run_delays_s.get(thread, delay_s) for thread, delay_s in new.run_delays_s.items())
    throttled_s = 0.0
    if new.throttled_s is not None:  # In the interval in which the limit began, it is the likely cause.
        throttled_s = min(delay_s, new.throttled_s - (old.throttled_s or 0.0))
    if throttled_s and limits.cpus and new.cpu_s - old.cpu_s >= _EXHAUSTED * limits.cpus * (new.at_s - old.at_s):
        throttled_s = delay_s
    return {"cpu": delay_s - throttled_s, "cpu_limit": throttled_s}


def _disk(old: Reading, new: Reading, limits: Limits) -> dict[str, float]:
    """QEMU does not count the time in its throttle apart, so all latency of a drive at its limit is the limit's."""
    waits, took_s = {"disk": 0.0, "disk_limit": 0.0}, new.at_s - old.at_s
    for name, drive in new.drives.items():
        before = old.drives.get(name, drive)
        size_bytes = drive.read_bytes + drive.written_bytes - before.read_bytes - before.written_bytes
        is_limited = _is_saturated(drive.transfers - before.transfers, limits.disk_iops * took_s)
        is_limited |= _is_saturated(size_bytes, limits.disk_bytes_per_s * took_s)
        waits["disk_limit" if is_limited else "disk"] += max(0.0, drive.latency_s - before.latency_s)
    return waits if new.drives else {}


def _memory(old: Reading, new: Reading) -> dict[str, float]:
    if (faults := new.major_faults - old.major_faults) <= 0 or new.is_swapped is False:
        return {"memory": 0.0}
    if new.memory_stall_s is None or old.memory_stall_s is None:
        return {}
    return {"memory": min(new.memory_stall_s - old.memory_stall_s, faults * _LONGEST_FAULT_S)}


def _network(old: Reading, new: Reading, limits: Limits) -> dict[str, float]:
    """No counter has the time in a NIC's queue, so an interval counts in full if the limit or the link is saturated."""
    if not new.nics:
        return {}
    took_s, size_bytes = new.at_s - old.at_s, 0
    if len(old.nics) == len(new.nics):
        size_bytes = max(now[way] - then[way] for then, now in zip(old.nics, new.nics, strict=True) for way in (0, 1))
    is_limited = _is_saturated(size_bytes, limits.nic_bytes_per_s * took_s)
    is_queued = not is_limited and new.link_load >= _SATURATED and size_bytes >= _BUSY_NIC * took_s
    return {"network": took_s * is_queued, "network_limit": took_s * is_limited}


def _is_saturated(used: float, allowed: float) -> bool:
    return allowed > 0 and used >= _SATURATED * allowed
