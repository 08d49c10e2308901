"""Detects heavy packet loss from the kernel's TCP counters. Unlike response times, they do not depend on CPU load."""

import collections
import itertools
import socket
import struct
from typing import Final, NamedTuple

_TCP_INFO: Final = struct.Struct("=100xI52xI56xI")
"""The fields tcpi_total_retrans, tcpi_data_segs_out and tcpi_dsack_dups of Linux's ``struct tcp_info``."""
_WINDOW_PROBES: Final = 60
_MIN_AFFECTED_PROBES: Final = 4
"""A single interruption or burst of congestion affects fewer probes than this."""
_LOSSY_SHARE: Final = 0.08


class Segments(NamedTuple):
    """Numbers of TCP segments. A retransmission that the peer reports as a duplicate does not count as lost."""

    sent: int = 0
    lost: int = 0

    def since(self, earlier: "Segments") -> "Segments":
        return Segments(max(0, self.sent - earlier.sent), max(0, self.lost - earlier.lost))


def count_segments(connection: socket.socket) -> Segments:
    """Return the totals of a connection, or zeros if the kernel does not provide them."""
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmitted, sent, duplicates = _TCP_INFO.unpack(info)
    except (OSError, struct.error):
        return Segments()
    return Segments(sent, retransmitted - duplicates)


class LossMeter:
    """Judges a link by its latest answered probes. A lossy link stays so until its loss is below half the limit."""

    def __init__(self) -> None:
        self.is_lossy = False
        self._probes = collections.deque[Segments](maxlen=_WINDOW_PROBES)

    @property
    def is_suspect(self) -> bool:
        """Whether any recent probe has lost a segment."""
        return bool(self._probes)

    def observe(self, probe: Segments) -> None:
        if not (probe.lost or self._probes):
            return
        self._probes.append(probe)
        since_first_loss = list(itertools.dropwhile(lambda each: not each.lost, self._probes))
        self._probes = collections.deque(since_first_loss, _WINDOW_PROBES)
        losses = [each.lost for each in self._probes if each.lost]
        threshold = _LOSSY_SHARE * sum(each.sent for each in self._probes) / (2 if self.is_lossy else 1)
        self.is_lossy = len(losses) >= (2 if self.is_lossy else _MIN_AFFECTED_PROBES) and sum(losses) >= threshold
