"""The relay program, which forwards frames on impaired links inside the switch of a `NamespaceNetwork`.

The bridge drops frames on an impaired link as if it were cut. This process captures each frame first, and sends it to
the receiver's port when it is due. No kernel module such as netem is needed.

Each line on standard input is a `RelayConfig` message with all impaired links, and is answered with their counters. The
process exits when the lab closes its standard input.
"""

import errno
import heapq
import itertools
import os
import random
import select
import signal
import socket
import sys
import time
from typing import Final

import msgspec

from plasmacloud.sandbox.network.impairment import ImpairedLink, RelayConfig, impaired_links

SOL_PACKET: Final = 263
PACKET_VNET_HDR: Final = 15
"""This option preserves deferred offloads in frames: checksums and the segmentation of large packets."""
_VNET_HEADER_BYTES: Final = 10
_ALL_FRAMES: Final = 3
_FRAME_BYTES: Final = 1 << 17
_AT_ONCE: Final = 64


def receivers(frame: bytes, ways: list[tuple[int, int]], src: int) -> list[int]:
    """Return the numbers of the hosts that a frame from ``src`` is addressed to, among the given links.

    A host's number is the last byte of its MAC address.
    """
    ends = [dst for start, dst in ways if start == src]
    return ends if frame[0] & 1 else [dst for dst in ends if dst == frame[5]]


class Relay:
    """The sockets, state and delivery queue of all impaired links."""

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}
        self._lines: dict[tuple[int, int], ImpairedLink] = {}
        self._due: list[tuple[float, int, int, bytes]] = []
        self._order = itertools.count()
        self._rng = random.Random()

    def run(self) -> None:
        """Forward frames until standard input is closed."""
        while True:
            wait_s = max(0.0, self._due[0][0] - time.monotonic()) if self._due else None
            ready, _, _ = select.select([0, *(each.fileno() for each in self._sockets.values())], [], [], wait_s)
            if 0 in ready:
                said = os.read(0, 1 << 16)
                if not said:
                    return
                self._set(msgspec.json.decode(said, type=RelayConfig))
            for number, each in self._sockets.items():
                if each.fileno() in ready:
                    self._take(number, each)
            self._deliver()

    def _set(self, wanted: RelayConfig) -> None:
        existing = {name for _, name in socket.if_nameindex()}
        for number, port in wanted.ports.items():
            if number in self._sockets and self._sockets[number].getsockname()[0] != port:
                self._sockets.pop(number).close()  # A power cut deletes the port, and the next boot creates a new one.
            if number not in self._sockets and port in existing:
                self._sockets[number] = _open(port)
        ways = {(int(name.split(">")[0]), int(name.split(">")[1])): each for name, each in wanted.ways.items()}
        self._lines = impaired_links(ways, self._lines, self._rng)
        carried = {f"{src}>{dst}": line.carried for (src, dst), line in self._lines.items()}
        sys.stdout.buffer.write(msgspec.json.encode(carried) + b"\n")
        sys.stdout.buffer.flush()

    def _take(self, src: int, port: socket.socket) -> None:
        """Read the frames that a host has sent, and queue them for delivery."""
        for _ in range(_AT_ONCE):
            try:
                data, (_, _, kind, _, _) = port.recvfrom(_FRAME_BYTES)
            except OSError as error:
                if error.errno in (errno.EAGAIN, errno.ENETDOWN):
                    return
                raise
            if kind == socket.PACKET_OUTGOING:  # the switch has sent it to this host
                continue
            now_s = time.monotonic()
            for dst in receivers(data[_VNET_HEADER_BYTES:], [*self._lines], src):
                line = self._lines[src, dst]
                if not line.loses(now_s):
                    heapq.heappush(self._due, (line.arrival_s(now_s, len(data)), next(self._order), dst, data))

    def _deliver(self) -> None:
        while self._due and self._due[0][0] <= time.monotonic():
            _, _, dst, data = heapq.heappop(self._due)
            if dst not in self._sockets:
                continue
            try:
                self._sockets[dst].send(data)
            except OSError:
                continue  # a full queue loses frames, as any switch does


def _open(port: str) -> socket.socket:
    """Open a raw socket that captures all frames on a switch port."""
    opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    opened.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    opened.bind((port, _ALL_FRAMES))
    opened.setblocking(False)
    return opened


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the lab, which then ends the relay.
    Relay().run()
