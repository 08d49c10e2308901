"""A guest's usage and waits over a recent period. Pure."""

import itertools
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.vmc.host.usage.samples import Sample, Waits, nearest, rate, wait_shares

PERIOD_S: Final = 30.0
SHORTEST_PERIOD_S: Final = 10.0
_LEAST_S: Final = 4.0
_LEAST_REQUESTS: Final = 20


class VmUsage(msgspec.Struct, frozen=True, kw_only=True):
    """What a guest has used in the last ``seconds``, and the share of that time in which it waited.

    A figure that was not measured is null.
    """

    seconds: float = 0.0
    cpu_cores: float | None = None
    disk_requests_per_s: float | None = None
    disk_bytes_per_s: float | None = None
    disk_latency_s: float | None = None
    network_bytes_per_s: float | None = None
    waits: Waits = Waits()

    @property
    def longest_wait(self) -> tuple[float, str] | None:
        """The largest share, and its field of `Waits`."""
        shares = msgspec.structs.asdict(self.waits).items()
        return max(((share, name) for name, share in shares if share is not None), default=None)

    @property
    def is_complete(self) -> bool:
        """Whether the waits that every guest can have were measured."""
        return None not in (self.waits.cpu, self.waits.disk, self.waits.memory)


def usage_in(samples: Sequence[Sample], period_s: float) -> VmUsage:
    """Return the usage of the newest QEMU process in about the last ``period_s`` of a guest's samples."""
    if not samples:
        return VmUsage()
    new = samples[-1]
    old = nearest(samples, period_s)
    if (took_s := new.at_s - old.at_s) < _LEAST_S:
        return VmUsage()
    traffic = rate(old.received_bytes, new.received_bytes, took_s), rate(old.sent_bytes, new.sent_bytes, took_s)
    requests = rate(old.disk_requests, new.disk_requests, took_s)
    data = rate(old.read_bytes, new.read_bytes, took_s), rate(old.written_bytes, new.written_bytes, took_s)
    return VmUsage(
        seconds=took_s,
        cpu_cores=rate(old.cpu_s, new.cpu_s, took_s),
        disk_requests_per_s=requests,
        disk_bytes_per_s=None if data[0] is None or data[1] is None else data[0] + data[1],
        disk_latency_s=rate(old.disk_latency_s, new.disk_latency_s, requests * took_s) if requests else None,
        network_bytes_per_s=None if traffic[0] is None or traffic[1] is None else traffic[0] + traffic[1],
        waits=wait_shares(old, new),
    )


def usual_latency_s(samples: Sequence[Sample], period_s: float) -> float | None:
    """Return the lower quartile of a guest's disk latency before the last ``period_s``, if it used its disk then."""
    latencies = []
    for old, new in itertools.pairwise(each for each in samples if each.at_s <= samples[-1].at_s - period_s):
        requests = rate(old.disk_requests, new.disk_requests, 1.0) or 0
        if old.run == new.run and requests >= _LEAST_REQUESTS:
            latencies.append(rate(old.disk_latency_s, new.disk_latency_s, requests) or 0.0)
    return sorted(latencies)[len(latencies) // 4] if latencies else None
