"""A TCP relay on loopback that stands for the line between two sites."""

import contextlib
import math
import socket
import threading


class SiteLink:
    """Counts the bytes that are ``sent`` to a port, and is cut while they have reached ``limit``.

    While ``passing`` is cleared, connections stay open but carry nothing.
    """

    def __init__(self, port, host="127.0.0.1"):
        self.passing = threading.Event()
        self.passing.set()
        self.sent, self.limit = 0, math.inf
        self._target, self._listener = (host, port), socket.create_server((host, 0))
        self.url = f"http://{host}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def is_cut(self):
        return self.sent >= self.limit

    def close(self):
        self.passing.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=self._listener.accept()[:1], daemon=True).start()

    def _relay(self, near):
        with contextlib.suppress(OSError), near, socket.create_connection(self._target) as far:
            (responses := threading.Thread(target=self._copy, args=(far, near, False), daemon=True)).start()
            self._copy(near, far, True)
            responses.join()

    def _copy(self, source, target, counted):
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and not self.is_cut:
                self.passing.wait()
                if counted:
                    self.sent += len(data)
                target.sendall(data)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
