"""Keeps control traffic out of jumbo frames.

If a switch port loses its large MTU, small lease renewals still pass while every larger message blocks its connection.
The machine would then count as alive, but could not report its problem.
"""

import socket
from collections.abc import Iterable
from typing import Final

from plasmacloud.base.address import is_loopback

MAX_SEGMENT_BYTES: Final = 1440
"""This fits an MTU of 1500 with IPv6 as well."""


def avoid_jumbo_frames(listeners: Iterable[socket.socket]) -> None:
    """Limit the segments of future connections, in both directions. Raises OSError."""
    for listener in listeners:
        if not is_loopback(listener.getsockname()[0]):
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, MAX_SEGMENT_BYTES)
