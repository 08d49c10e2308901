"""The catch-up of a second site for `growth`, over a link that counts its bytes and can be cut."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Final

from bench._disk_servers import Pool
from bench._filled_disk import MIB, PAGE_BYTES, VM, FilledDisk
from bench._pool_growth import Figures, PoolOperations
from bench.harness import HOST, BenchError
from bench.sites import Site, replicate

_WITHIN_S: Final = 3600.0
_HANDSHAKE_BYTES: Final = 64 << 10


class _Link:
    """Relays connections to a port while it ``is_up``, and counts the bytes of both directions."""

    def __init__(self, port: int) -> None:
        self.is_up, self._port, self._listener = True, port, socket.create_server((HOST, 0))
        self.url = f"http://{HOST}:{self._listener.getsockname()[1]}"
        self._counts: dict[socket.socket, int] = {}
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def carried_bytes(self) -> int:
        return sum(self._counts.copy().values())

    def cut(self) -> None:
        self.is_up = False
        for each in self._counts.copy():
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.cut()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while client := self._listener.accept()[0]:
                threading.Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection((HOST, self._port)) as server:
            (back := threading.Thread(target=self._pump, args=(server, client), daemon=True)).start()
            self._pump(client, server)
            back.join()

    def _pump(self, source: socket.socket, target: socket.socket) -> None:
        self._counts[source] = 0
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self.is_up and (data := source.recv(MIB)):
                target.sendall(data)
                self._counts[source] += len(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def site_catch_up(disk: FilledDisk, outage_s: float, rate: float = 0) -> Figures:
    """Cut the link to a standby. The outage lasts until data flows again, and the catch-up until that has arrived."""
    operations, directory = PoolOperations(disk, outage_s, rate), disk.directory / "second-site"
    guest = operations.scattering_guest()
    directory.mkdir()
    with contextlib.ExitStack() as stack:
        first = Site(disk.pool, stack)
        second = Site(stack.enter_context(Pool(directory, 1, "--overcommit", "100000").running()), stack)
        link = stack.enter_context(contextlib.closing(_Link(first.port)))
        replicate(first, second, link.url, within_s=_WITHIN_S)
        standby = stack.enter_context(next(directory.glob(f"pool0/disks/{VM}-????????.raw")).open("rb"))
        link.cut()
        left_s, sent_before = time.monotonic(), link.carried_bytes
        with guest.running():
            time.sleep(outage_s)
            last = max(guest.written)
            old, link.is_up = os.pread(standby.fileno(), PAGE_BYTES, last), True
            _wait(lambda: link.carried_bytes > sent_before + _HANDSHAKE_BYTES)
            outage_s, missed = time.monotonic() - left_s, set(guest.written)
            with operations.measuring(guest) as figures:  # A round is applied in ascending order.
                _wait(lambda: os.pread(standby.fileno(), PAGE_BYTES, last) != old)
            figures["sent MiB"] = (link.carried_bytes - sent_before) / MIB
    yield from figures.items()
    yield "time / outage", figures["s"] / outage_s
    yield "sent / missed", figures["sent MiB"] * MIB / (len(missed) * PAGE_BYTES)


def _wait(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + _WITHIN_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise BenchError("the second site did not catch up")
        time.sleep(0.02)
