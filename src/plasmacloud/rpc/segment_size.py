"""Keeps control traffic out of large frames.

If the MTU of a switch port is too small, lease renewals still pass while every larger message blocks its connection.
The machine would then count as alive, but could not report its problem.
"""

import socket
from collections.abc import Iterable
from typing import Final

from plasmacloud.base.address import is_loopback

MAX_SEGMENT_BYTES: Final = 1140
"""This fits an MTU of 1200, with IPv6 as well, and so also a path through a tunnel that nobody has accounted for."""


def avoid_jumbo_frames(listeners: Iterable[socket.socket]) -> None:
    """Limit the segments of future connections, in both directions. Raises OSError."""
    for listener in listeners:
        if not is_loopback(listener.getsockname()[0]):
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, MAX_SEGMENT_BYTES)
