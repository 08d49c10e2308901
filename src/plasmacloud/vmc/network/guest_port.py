"""The switch's end of a guest's link: one frame per datagram, over Unix sockets.

Both ends are named sockets, so either can start first or restart. A guest that sends faster than the switch reads is
throttled in QEMU. Frames for a slow guest are queued here, because the kernel buffers only ten; beyond a limit they are
dropped. A bandwidth limit uses the same two mechanisms.
"""

import asyncio
import socket
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.common.network_model.nics import burst_bytes
from plasmacloud.vmc.network import dhcp
from plasmacloud.vmc.network.forwarding import MIN_FRAME
from plasmacloud.vmc.network.token_bucket import TokenBucket
from plasmacloud.vmc.network.wire import MAX_FRAME

WAITING_BYTES: Final = 1 << 20
_FRAMES_AT_ONCE: Final = 64
_CONNECT_AGAIN_S: Final = 0.02
_RECONNECT_S: Final = 1.0
_OTHERS_ANSWER_S: Final = 0.5
_LEAST_DELAY_S: Final = 0.002
"""The event loop rounds delays to milliseconds. A shorter one would make it spin."""


class GuestPort:
    """The switch port of one guest.

    ``path`` is the path of both sockets without the suffix; it is relative because socket paths must be short.
    ``receive`` is called with each frame from the guest. ``gateway`` and ``address`` are as in `NicLink`.
    """

    def __init__(
        self, path: str, receive: Callable[[bytes, "GuestPort"], None], *, gateway: bool = False, address: str = ""
    ) -> None:
        self._address = address
        self.to_host = gateway
        self._guest, self._here = f"{path}.nic", Path(f"{path}.port")
        self._receive = receive
        self._connecting: asyncio.TimerHandle | None = None
        self._answering: asyncio.TimerHandle | None = None  # sends `_reply`
        self._reply = b""
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._most_waiting_bytes = WAITING_BYTES
        self._limit_mbit = 0
        self._from_guest: TokenBucket | None = None
        self._to_guest: TokenBucket | None = None
        self.bytes_to_guest = self.bytes_from_guest = 0
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._here.unlink(missing_ok=True)
        self._socket.bind(str(self._here))
        self._here.chmod(0o666)  # QEMU runs as another user. Once connected, the socket accepts only that peer.
        asyncio.get_running_loop().add_reader(self._socket, self._read)
        self._connect()

    def limit(self, limit_mbit: int) -> None:
        """Limit the bandwidth of each direction, or lift the limit with 0."""
        if limit_mbit != self._limit_mbit:
            self._limit_mbit = limit_mbit
            self._from_guest, self._to_guest = (TokenBucket(limit_mbit) if limit_mbit else None for _ in range(2))
            self._most_waiting_bytes = min(WAITING_BYTES, 2 * burst_bytes(limit_mbit)) if limit_mbit else WAITING_BYTES

    def _connect(self) -> None:
        """Connect to the guest's socket. Only a connected pair buffers more than a few frames.

        This is repeated for as long as the port exists. A restarted gateway or QEMU has a new socket of the same name,
        whose frames the kernel refuses until then. Connecting to the same socket again has no effect.
        """
        wait_s = _RECONNECT_S
        try:
            self._socket.connect(self._guest)
        except OSError:
            wait_s = _CONNECT_AGAIN_S
        self._connecting = asyncio.get_running_loop().call_later(wait_s, self._connect)

    def _read(self) -> None:
        """Read a limited number of frames, so that other ports are not starved."""
        bucket, loop = self._from_guest, asyncio.get_running_loop()
        for _ in range(_FRAMES_AT_ONCE):
            if bucket is not None and (delay_s := bucket.delay_s(time.monotonic())):
                loop.remove_reader(self._socket)
                loop.call_later(max(delay_s, _LEAST_DELAY_S), self._resume, loop.add_reader, self._read)
                return
            try:
                frame = self._socket.recv(MAX_FRAME)
            except OSError:
                return
            self.bytes_from_guest += len(frame)
            if bucket is not None:
                bucket.take(len(frame), time.monotonic())
            if len(frame) >= MIN_FRAME:
                if frame[0] == 0xFF and (answer := dhcp.answer(frame, self._address)) is not None:
                    self._answer(answer)
                self._receive(frame, self)

    def _resume(self, watch: Callable[[socket.socket, Callable[[], None]], None], callback: Callable[[], None]) -> None:
        """Watch the socket again after a delay, unless the port has been closed meanwhile."""
        if self._socket.fileno() >= 0:
            watch(self._socket, callback)

    def _answer(self, answer: dhcp.Answer) -> None:
        """Send a DHCP reply, after a delay that lets the user's own DHCP server answer first.

        A further request replaces the reply but does not restart the delay, or a quick client would never get one.
        """
        self._reply = answer.frame
        if answer.at_once:
            self._send_answer()
        elif self._answering is None:
            self._answering = asyncio.get_running_loop().call_later(_OTHERS_ANSWER_S, self._send_answer)

    def _send_answer(self) -> None:
        self._drop_answer()
        self.send(b"", self._reply, None)

    def _drop_answer(self) -> None:
        if self._answering is not None:
            self._answering.cancel()
            self._answering = None

    def send(self, _head: bytes, frame: bytes, _source: object) -> None:
        """Send a frame to the guest, or queue it. It is dropped if the queue is full."""
        if self._answering is not None and dhcp.is_from_server(frame):
            self._drop_answer()
        if self._waiting:
            if self._waiting_bytes < self._most_waiting_bytes:
                self._waiting.append(frame)
                self._waiting_bytes += len(frame)
        elif not self._try(frame):
            self._waiting.append(frame)
            self._waiting_bytes = len(frame)
            asyncio.get_running_loop().add_writer(self._socket, self._write)

    def _try(self, frame: bytes) -> bool:
        """Send a frame, and return False if it has to wait. A frame for an absent guest is dropped."""
        bucket = self._to_guest
        if bucket is not None and bucket.delay_s(time.monotonic()):
            return False
        try:
            self.bytes_to_guest += self._socket.send(frame)
        except BlockingIOError:
            return False
        except OSError:
            pass
        if bucket is not None:
            bucket.take(len(frame), time.monotonic())
        return True

    def _write(self) -> None:
        """Send queued frames now that the socket is writable."""
        loop = asyncio.get_running_loop()
        while self._waiting:
            if not self._try(self._waiting[0]):
                if self._to_guest is not None and (delay_s := self._to_guest.delay_s(time.monotonic())):
                    loop.remove_writer(self._socket)
                    loop.call_later(max(delay_s, _LEAST_DELAY_S), self._resume, loop.add_writer, self._write)
                return
            self._waiting_bytes -= len(self._waiting.popleft())
        loop.remove_writer(self._socket)

    def close(self) -> None:
        """Close the port and remove its socket. Idempotent."""
        self._drop_answer()
        if self._connecting is not None:
            self._connecting.cancel()
        if self._socket.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._socket)
            asyncio.get_running_loop().remove_writer(self._socket)
            self._socket.close()
            self._here.unlink(missing_ok=True)
