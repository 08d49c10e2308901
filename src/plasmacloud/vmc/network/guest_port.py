"""The switch's end of a guest's network cable: datagrams over unix sockets, a frame each.

Both ends have a name, so either may begin first, and be started anew. A guest that sends faster than the switch reads
has to wait, in QEMU. What a guest does not read waits here, since the kernel has room for ten frames only; there is a
bound to that, and the rest is lost.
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
_OTHERS_ANSWER_S: Final = 0.5


class GuestPort:
    """``path``: of both sockets, without their endings; relative, since a socket's name must be short.

    ``receive``: called with each frame of the guest. ``gateway``: it is none, but a way to this host's guests.
    ``address``: as in `Cable`.
    """

    def __init__(
        self, path: str, receive: Callable[[bytes, "GuestPort"], None], *, gateway: bool = False, address: str = ""
    ) -> None:
        self._address = address
        self.to_host = gateway
        self._guest, self._here = f"{path}.nic", Path(f"{path}.port")
        self._receive = receive
        self._connecting: asyncio.TimerHandle | None = None
        self._answering: asyncio.TimerHandle | None = None  # what the guest is told about its address, in a moment
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._here.unlink(missing_ok=True)
        self._socket.bind(str(self._here))
        asyncio.get_running_loop().add_reader(self._socket, self._read)
        self._connect()

    def _connect(self) -> None:
        """Only a connected pair has room for more than a few frames. QEMU may be about to make its socket."""
        try:
            self._socket.connect(self._guest)
        except OSError:
            self._connecting = asyncio.get_running_loop().call_later(_CONNECT_AGAIN_S, self._connect)

    def _read(self) -> None:
        """Some frames; the other ports have their turn, too."""
        for _ in range(_FRAMES_AT_ONCE):
            try:
                frame = self._socket.recv(MAX_FRAME)
            except OSError:
                return
            if len(frame) >= MIN_FRAME:
                if frame[0] == 0xFF and (answer := dhcp.answer(frame, self._address)) is not None:
                    self._answer(answer)
                self._receive(frame, self)

    def _answer(self, answer: dhcp.Answer) -> None:
        """When nobody else on the network does: its users may have a server of their own."""
        self._drop_answer()
        wait_s = 0.0 if answer.at_once else _OTHERS_ANSWER_S
        self._answering = asyncio.get_running_loop().call_later(wait_s, self.send, b"", answer.frame, None)

    def _drop_answer(self) -> None:
        if self._answering is not None:
            self._answering.cancel()
            self._answering = None

    def send(self, _head: bytes, frame: bytes, _source: object) -> None:
        """To the guest, if there is room."""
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
        """False: the guest has to read first. One that is not there will never read this."""
        try:
            self._socket.send(frame)
        except BlockingIOError:
            return False
        except OSError:
            pass
        return True

    def _write(self) -> None:
        """The guest has read something."""
        while self._waiting:
            if not self._try(self._waiting[0]):
                return
            self._waiting_bytes -= len(self._waiting.popleft())
        asyncio.get_running_loop().remove_writer(self._socket)

    def close(self) -> None:
        """Idempotent."""
        self._drop_answer()
        if self._connecting is not None:
            self._connecting.cancel()
        if self._socket.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._socket)
            asyncio.get_running_loop().remove_writer(self._socket)
            self._socket.close()
            self._here.unlink(missing_ok=True)
