"""Decides from periodic observations whether a guest is stalled, and whether its QEMU has hung. No I/O.

A QEMU that waits for storage may stop responding too, and must never be killed for that: the guest continues when the
storage does. So a silent QEMU is given up only if a signal has stopped it, or if its storage has demonstrably worked
for a long time during which QEMU has not used it.

Disk stalls are counted in observations, so time during which the observer did not run is no evidence.
"""

from collections.abc import Hashable, Iterable
from typing import Final

from plasmacloud.base.hang_clock import Activity, HangClock
from plasmacloud.vmc.host.progress.disk_sockets import DiskSocket
from plasmacloud.vmc.model.records import DISK_STALL, QEMU_STALL

INTERVAL_S: Final = 2.0
STALLED_ROUNDS: Final = 4
"""This is longer than the failover of a storage server."""
UNRESPONSIVE_S: Final = 4.0
STOPPED_S: Final = 10.0
DEADLOCKED_S: Final = 60.0


class ProgressTracker:
    """The evidence about one QEMU process."""

    def __init__(self) -> None:
        self._quiet: dict[DiskSocket, int] = {}  # for how many rounds each connection has not changed
        self._queues: dict[Hashable, int] = {}  # the same for each busy virtio queue
        self._requests: dict[Hashable, int] = {}  # see `observe_requests`
        self._most_connections = 0
        self._silent_since_s = 0.0
        self._silence, self._unexcused = HangClock(INTERVAL_S), HangClock(INTERVAL_S)
        self._is_stopped = False
        self._storage_works = True

    def observe_sockets(self, sockets: Iterable[DiskSocket]) -> None:
        """Begin a round."""
        self._quiet = {each: self._quiet.get(each, -1) + 1 for each in sockets}
        self._most_connections = max(self._most_connections, len(self._quiet))

    @property
    def has_lost_connection(self) -> bool:
        """Whether QEMU has fewer connections than at some time since `forget_lost_connections`."""
        return len(self._quiet) < self._most_connections

    def forget_lost_connections(self) -> None:
        self._most_connections = 0

    @property
    def needs_queues(self) -> bool:
        """Whether a connection has fallen quiet, and only QEMU knows if it is idle. Steady guests cost no query."""
        return bool(self._queues) or STALLED_ROUNDS - 1 in self._quiet.values()

    def observe_queues(self, busy: Iterable[Hashable]) -> None:
        self._queues = {each: self._queues.get(each, -1) + 1 for each in busy}
        if max(self._quiet.values(), default=0) < STALLED_ROUNDS - 1:
            self._queues = {}

    def observe_requests(self, busy: Iterable[Hashable]) -> None:
        """Take in the busy queues of a guest whose connections tell nothing, because Ceph's are never quiet."""
        self._requests = {each: self._requests.get(each, -1) + 1 for each in busy}

    def observe_monitor(self, silent_since_s: float) -> None:
        """Take in `GuestView.silent_since_s`. Any reply from QEMU voids the evidence against it."""
        if silent_since_s != self._silent_since_s:
            self._silent_since_s = silent_since_s
            self._silence, self._unexcused = HangClock(INTERVAL_S), HangClock(INTERVAL_S)

    def observe_silence(self, now_s: float, activity: Activity, *, storage_works: bool) -> None:
        """Take in what is known about a QEMU that does not respond."""
        self._storage_works = storage_works and not any(each.awaits_reply for each in self._quiet)
        is_excused = not activity.is_stopped and (not self._storage_works or 0 in self._quiet.values())
        if is_excused or activity.is_stopped != self._is_stopped:
            self._unexcused = HangClock(INTERVAL_S)
        self._is_stopped = activity.is_stopped
        self._silence.observe(now_s, activity)
        self._unexcused.observe(now_s, activity)

    @property
    def stall(self) -> str:
        """The value for `Report.stall`."""
        if self._silence.hung_s >= UNRESPONSIVE_S:
            return QEMU_STALL if self._is_stopped or self._storage_works else DISK_STALL
        if max(self._requests.values(), default=0) >= STALLED_ROUNDS:
            return DISK_STALL
        quiet = [each for each, rounds in self._quiet.items() if rounds >= STALLED_ROUNDS]
        return DISK_STALL if any(each.awaits_reply or any(self._queues.values()) for each in quiet) else ""

    @property
    def has_hung(self) -> bool:
        """Whether only a restart can help."""
        return self._unexcused.fatal_s >= (STOPPED_S if self._is_stopped else DEADLOCKED_S)
