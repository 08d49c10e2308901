"""A replica's request counters, exported as metrics."""

import msgspec

from plasmacloud.base.latency import LatencyHistogram


class RequestStats(msgspec.Struct):
    """Cumulative request counters."""

    leaders_seen: int = 0
    commands_failed: int = 0
    """Commands that were executed and answered with an error."""
    overload_refusals: int = 0
    """Requests refused because of load, before anything was done."""
    command_times: LatencyHistogram = msgspec.field(default_factory=LatencyHistogram)
    """The time from arrival to execution of the oldest command in each entry."""

    def executed(self, waited_s: float) -> None:
        """Record the wait of the oldest command in an executed entry."""
        self.command_times.observe(max(0.0, waited_s))
