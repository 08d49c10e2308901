"""What a server remembers about its scrubs across restarts, in ``DIR/scrub.json``."""

import time

import msgspec

from plasmacloud.vmc.model.scrubs import DataDamage, ScrubRun, ScrubSubject


class ScrubState(msgspec.Struct, kw_only=True):
    """The fields of `ScrubStatus`, the schedule, and the position at which an interrupted scrub continues."""

    interval_from_ns: int = msgspec.field(default_factory=lambda: time.time_ns())  # The simulator replaces the clock.
    request: str = ""
    running: ScrubRun | None = None
    last: ScrubRun | None = None
    cancelled: bool = False
    damage: list[DataDamage] = []
    pending: list[ScrubSubject] | None = None
    """The files that the running scrub has not finished, or None before it has listed them."""
    region: int = 0
    """The scrub of the first pending file continues at this region."""

    def start(self, now_ns: int) -> None:
        self.running, self.pending, self.region, self.cancelled = ScrubRun(started_ns=now_ns), None, 0, False

    def end(self, now_ns: int, *, cancelled: bool = False) -> None:
        if self.running is not None:
            if not cancelled:
                self.last = msgspec.structs.replace(
                    self.running, finished_ns=now_ns, total_bytes=self.running.done_bytes
                )
            self.running, self.pending, self.cancelled, self.interval_from_ns = None, None, cancelled, now_ns

    def is_due(self, now_ns: int, interval_s: float) -> bool:
        """Return whether a scheduled scrub should start. A clock that was once far ahead does not postpone it."""
        return self.running is None and 0 < interval_s <= abs(now_ns - self.interval_from_ns) / 1e9
