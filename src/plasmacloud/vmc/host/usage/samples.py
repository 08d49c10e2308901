"""Usage samples, the last hour of them, and the rates between them. Pure."""

import itertools
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

INTERVAL_S: Final = 10.0
KEPT_S: Final = 3600.0
HOST: Final = "host"
"""The key of the host's own samples. The key of a guest is its VM's UUID."""
_GAP_S: Final = 3.5 * INTERVAL_S


class Waits(msgspec.Struct, frozen=True):
    """How long a guest has waited for each resource, and for each of its own limits. Null means not measured."""

    cpu: float | None = None
    cpu_limit: float | None = None
    disk: float | None = None
    disk_limit: float | None = None
    memory: float | None = None
    network: float | None = None
    network_limit: float | None = None


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """The counters of a host or guest at a wall-clock time. A counter that could not be read is None.

    ``run`` identifies the QEMU process, because each one counts from zero.
    """

    at_s: float
    run: int
    cpu_s: float
    memory_bytes: int
    read_bytes: int | None = None
    written_bytes: int | None = None
    received_bytes: int | None = None
    sent_bytes: int | None = None
    disk_requests: int | None = None
    disk_latency_s: float | None = None
    """The sum over all requests, which may overlap."""
    waits: Waits = Waits()
    """In seconds. A host of release 0.7.0 sends none."""


class UsageReport(msgspec.Struct, frozen=True, kw_only=True):
    """A host's answer: the size of the machine, and samples by key, oldest first."""

    cpus: int
    memory_bytes: int
    samples: dict[str, list[Sample]]
    root_disk: tuple[int, int] | None = None
    """The free and the total bytes of the root file system."""
    vms: dict[str, str] = {}
    """The names of the guests by key, if a period was asked for."""


class Point(NamedTuple):
    """Usage at one time: busy cores, bytes of memory, rates per second, and shares of the time. None is a gap."""

    at_s: float
    cpu: float | None = None
    memory: float | None = None
    read: float | None = None
    written: float | None = None
    received: float | None = None
    sent: float | None = None
    requests: float | None = None
    in_flight: float | None = None
    """The average number of unfinished disk requests."""
    waits: Waits = Waits()


class History:
    """The samples of the last hour, at most one per interval and key."""

    def __init__(self) -> None:
        self._kept: dict[str, deque[Sample]] = {}

    def add(self, samples: Mapping[str, Sample], now_s: float) -> None:
        """Keep those samples that are due, and forget expired ones."""
        for key, sample in samples.items():
            kept = self._kept.setdefault(key, deque())
            while kept and kept[-1].at_s > sample.at_s:  # The clock was set back.
                kept.pop()
            if not kept or kept[-1].run != sample.run or sample.at_s - kept[-1].at_s >= 0.9 * INTERVAL_S:
                kept.append(sample)
        for key, kept in list(self._kept.items()):
            while kept and kept[0].at_s < now_s - KEPT_S:
                kept.popleft()
            if not kept:
                del self._kept[key]

    def of(self, key: str) -> list[Sample]:
        return list(self._kept.get(key, ()))


def points(samples: Iterable[Sample]) -> list[Point]:
    """Turn samples, possibly from several hosts, into points in ascending time. Missing samples leave a gap."""
    found: list[Point] = []
    newest_run = 0
    usable = []
    for sample in sorted({each.at_s: each for each in samples}.values(), key=lambda each: each.at_s):
        if sample.run >= newest_run:  # During a migration or a partition, the old process lingers.
            newest_run = sample.run
            usable.append(sample)
    for old, new in itertools.pairwise([None, *usable]):
        assert new is not None
        if old is not None and new.at_s - old.at_s > _GAP_S:
            found.append(Point(old.at_s + INTERVAL_S))
        elif old is not None and old.run == new.run:
            took_s = new.at_s - old.at_s
            found.append(
                Point(
                    new.at_s,
                    rate(old.cpu_s, new.cpu_s, took_s),
                    new.memory_bytes,
                    rate(old.read_bytes, new.read_bytes, took_s),
                    rate(old.written_bytes, new.written_bytes, took_s),
                    rate(old.received_bytes, new.received_bytes, took_s),
                    rate(old.sent_bytes, new.sent_bytes, took_s),
                    rate(old.disk_requests, new.disk_requests, took_s),
                    rate(old.disk_latency_s, new.disk_latency_s, took_s),
                    wait_shares(old, new),
                )
            )
            continue
        found.append(Point(new.at_s, memory=new.memory_bytes))
    return found


def nearest(samples: Sequence[Sample], period_s: float) -> Sample:
    """Return the sample of the newest process that is closest to ``period_s`` before the last one."""
    last = samples[-1]
    earlier = itertools.takewhile(lambda it: it.run == last.run, reversed(samples))
    recent = itertools.takewhile(lambda it: last.at_s - it.at_s <= period_s + _GAP_S, earlier)
    return min(recent, key=lambda it: abs(last.at_s - period_s - it.at_s))


def wait_shares(old: Sample, new: Sample) -> Waits:
    """Return the shares of the time between two samples in which the guest waited."""
    pairs = zip(msgspec.structs.astuple(old.waits), msgspec.structs.astuple(new.waits), strict=True)
    return Waits(*((share := rate(*pair, new.at_s - old.at_s)) and min(1.0, share) for pair in pairs))


def rate(old: float | None, new: float | None, took_s: float) -> float | None:
    """Return a counter's rate. A counter falls when a device is removed, and the rate is then unknown."""
    return None if old is None or new is None or new < old else (new - old) / took_s
