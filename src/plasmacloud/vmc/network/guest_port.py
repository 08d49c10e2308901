"""The switch's end of a guest's link: one frame per datagram, over Unix sockets.

Both ends are named sockets, so either can start first or restart. A guest that sends faster than the switch reads is
throttled in QEMU. Frames for a slow guest are queued here, because the kernel buffers only ten; beyond a limit they are
dropped.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.vmc.network import dhcp
from plasmacloud.vmc.network.forwarding import MIN_FRAME
from plasmacloud.vmc.network.wire import MAX_FRAME

WAITING_BYTES: Final = 1 << 20
_FRAMES_AT_ONCE: Final = 64
_CONNECT_AGAIN_S: Final = 0.02
_RECONNECT_S: Final = 1.0
_OTHERS_ANSWER_S: Final = 0.5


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
        self._answering: asyncio.TimerHandle | None = None  # the pending DHCP reply
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self.bytes_to_guest = self.bytes_from_guest = 0
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._here.unlink(missing_ok=True)
        self._socket.bind(str(self._here))
        self._here.chmod(0o666)  # QEMU runs as another user. Once connected, the socket accepts only that peer.
        asyncio.get_running_loop().add_reader(self._socket, self._read)
        self._connect()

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
        for _ in range(_FRAMES_AT_ONCE):
            try:
                frame = self._socket.recv(MAX_FRAME)
            except OSError:
                return
            self.bytes_from_guest += len(frame)
            if len(frame) >= MIN_FRAME:
                if frame[0] == 0xFF and (answer := dhcp.answer(frame, self._address)) is not None:
                    self._answer(answer)
                self._receive(frame, self)

    def _answer(self, answer: dhcp.Answer) -> None:
        """Schedule a DHCP reply, with a delay that lets the user's own DHCP server answer first."""
        self._drop_answer()
        wait_s = 0.0 if answer.at_once else _OTHERS_ANSWER_S
        self._answering = asyncio.get_running_loop().call_later(wait_s, self.send, b"", answer.frame, None)

    def _drop_answer(self) -> None:
        if self._answering is not None:
            self._answering.cancel()
            self._answering = None

    def send(self, _head: bytes, frame: bytes, _source: object) -> None:
        """Send a frame to the guest, or queue it. It is dropped if the queue is full."""
        if self._answering is not None and dhcp.is_from_server(frame):
            self._drop_answer()
        if self._waiting:
            if self._waiting_bytes < WAITING_BYTES:
                self._waiting.append(frame)
                self._waiting_bytes += len(frame)
        elif not self._try(frame):
            self._waiting.append(frame)
            self._waiting_bytes = len(frame)
            asyncio.get_running_loop().add_writer(self._socket, self._write)

    def _try(self, frame: bytes) -> bool:
        """Send a frame, and return False if the socket is full. A frame for an absent guest is dropped."""
        try:
            self.bytes_to_guest += self._socket.send(frame)
        except BlockingIOError:
            return False
        except OSError:
            pass
        return True

    def _write(self) -> None:
        """Send queued frames now that the socket is writable."""
        while self._waiting:
            if not self._try(self._waiting[0]):
                return
            self._waiting_bytes -= len(self._waiting.popleft())
        asyncio.get_running_loop().remove_writer(self._socket)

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
