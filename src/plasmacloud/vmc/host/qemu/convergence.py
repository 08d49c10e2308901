"""Judges from QEMU's counters whether a migration is getting closer to its end. No I/O.

A pass ends when as many bytes have been scanned as were left at its beginning. ``dirty-sync-count`` does not count
passes, because QEMU 9.2 and later also raise it on a timer. Nor does time: a large guest's first pass takes minutes.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

from plasmacloud.vmc.model.records import NOT_CONVERGING

FIRST_PAUSE_MS: Final = 50
_PAUSES_MS: Final = ((1, FIRST_PAUSE_MS), (5, 300), (10, 2000))
"""(pass, allowed downtime). The last step is only for a migration that may throttle the guest."""
_SHRINKAGE: Final = 0.9
_FUTILE_PASSES: Final = 3
"""QEMU tightens the throttle after two passes that do not shrink, so a third shows that it has nothing left to try."""
_FUTILE_S: Final = 30.0
"""Short passes get this long, so that a burst of writes does not end a migration."""


class Convergence:
    """Follows one migration. ``throttle`` says whether QEMU may slow the guest down."""

    def __init__(self, *, throttle: bool) -> None:
        self.passes = 1
        self._throttle = throttle
        self._pass_bytes = self._pass_ends_at = 0
        self._throttle_percent = 0
        self._futile_passes, self._futile_since_s = 0, math.inf

    @property
    def allowed_pause_ms(self) -> int:
        steps = _PAUSES_MS if self._throttle else _PAUSES_MS[:-1]
        return max(pause_ms for first_pass, pause_ms in steps if self.passes >= first_pass)

    def observe(self, status: Mapping[str, Any], now_s: float) -> str:
        """Take a result of ``query-migrate``. Return why the migration should be given up, or an empty string."""
        if not (memory := status.get("ram")) or not memory["remaining"]:
            return ""
        scanned = (memory["normal"] + memory["duplicate"]) * memory["page-size"]
        if not self._pass_ends_at:
            self._pass_bytes = self._pass_ends_at = memory["total"]
        if scanned < self._pass_ends_at:
            return ""
        previous_bytes, self._pass_bytes = self._pass_bytes, scanned + memory["remaining"] - self._pass_ends_at
        self._pass_ends_at += self._pass_bytes
        self.passes += 1
        if (percent := status.get("cpu-throttle-percentage", 0)) > self._throttle_percent:
            self._throttle_percent, self._futile_passes, self._futile_since_s = percent, 0, math.inf
        elif self._pass_bytes > _SHRINKAGE * previous_bytes:
            self._futile_passes += 1
            self._futile_since_s = min(self._futile_since_s, now_s)
            if self._futile_passes >= _FUTILE_PASSES and now_s >= self._futile_since_s + _FUTILE_S:
                slowed = f"with the guest slowed by {percent} %" if self._throttle else "and this move must not slow it"
                left = f"{math.ceil(memory['remaining'] / 2**20)} MiB were left after {self.passes - 1} passes"
                return f"{NOT_CONVERGING}: {left} at {memory['mbps']:.0f} Mbit/s, {slowed}"
        return ""
