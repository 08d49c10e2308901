"""Write metrics of the write-ahead log."""

import msgspec

from plasmacloud.base.latency import LatencyHistogram


class WalMetrics(msgspec.Struct):
    """Counters of one log since it was opened; written by the flusher, read by anyone."""

    groups: int = 0
    group_bytes: int = 0
    syncs: int = 0
    sync_seconds: float = 0.0
    max_sync_s: float = 0.0
    segments_opened: int = 0
    sync_times: LatencyHistogram = msgspec.field(default_factory=LatencyHistogram)
