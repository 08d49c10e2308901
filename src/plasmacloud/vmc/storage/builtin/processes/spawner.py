"""Forks workers from a template process, which is itself forked before the server starts its first thread.

A worker thus starts within milliseconds, shares the memory of the imported code, and runs the same release as its
server even if the package has been upgraded meanwhile.

`ps -eo pid,ppid,comm` shows the workers as ``plasma-worker``, and their parent as ``plasma-template``.
"""

import asyncio
import contextlib
import gc
import mmap
import os
import pickle
import signal
import socket
import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import die_with_parent
from plasmacloud.vmc.storage.builtin.processes.calls import ANSWER_S

_PACKET_BYTES: Final = 64 << 10
_MAX_DESCRIPTORS: Final = 8

Main = Callable[[memoryview, list[int]], None]
"""The program of a worker, which is given the shared memory and its descriptors."""


class WorkerProcess:
    """A process that is addressed by its pidfd, so that a reused PID is never signalled."""

    def __init__(self, pid: int, pidfd: int) -> None:
        self.pid, self._pidfd = pid, pidfd

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)

    async def wait(self) -> None:
        """Wait until all threads of the process have ended. This lasts for as long as one hangs on a drive."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._pidfd, ended.set)
        try:
            await ended.wait()
        finally:
            loop.remove_reader(self._pidfd)

    def close(self) -> None:
        os.close(self._pidfd)


class Spawner:
    """The template for up to ``count`` workers. Create it in the main thread, before any other thread or event loop."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.memory = memoryview(mmap.mmap(-1, mmap.PAGESIZE))
        """A page that the server shares with all its workers."""
        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.settimeout(ANSWER_S)
        gc.freeze()  # A collection would write to the shared pages, and so copy them.
        with theirs:
            self._pid = _fork("plasma-template", self._socket, lambda: self._serve(theirs))

    def spawn(self, main: Main, descriptors: Sequence[int]) -> WorkerProcess:
        """Start a worker. This blocks. It raises ``OSError`` if it is worth retrying, and otherwise `PlasmaError`."""
        with self._lock:
            try:
                socket.send_fds(self._socket, [pickle.dumps(main)], descriptors)
                reply, pidfds, _, _ = socket.recv_fds(self._socket, _PACKET_BYTES, 1)
            except OSError:
                reply = b""
            if not reply:
                self._socket.close()  # A late reply must not be taken for that of the next request.
                raise PlasmaError("the process that starts storage workers has failed", hint="restart this server")
        if not pidfds:
            raise OSError(f"cannot create a process: {reply.decode()}")
        return WorkerProcess(int(reply), pidfds[0])

    def close(self) -> None:
        """End the template, and with it any remaining worker."""
        self._socket.close()
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)

    def _serve(self, requests: socket.socket) -> None:
        # A service manager signals the whole group, but only the server may stop its workers, after their last sync.
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda *_: None)  # Unlike SIG_IGN, a handler is not inherited by qemu-img.
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, _PACKET_BYTES, _MAX_DESCRIPTORS)
            if not request:
                return
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            self._start_worker(requests, pickle.loads(request), descriptors)

    def _start_worker(self, requests: socket.socket, main: Main, descriptors: list[int]) -> None:
        try:
            pid = _fork("plasma-worker", requests, lambda: main(self.memory, descriptors))
            descriptors.append(os.pidfd_open(pid))
            socket.send_fds(requests, [str(pid).encode()], descriptors[-1:])
        except OSError as error:
            requests.send(str(error).encode())
        finally:
            for descriptor in descriptors:
                os.close(descriptor)


def _fork(name: str, parents_socket: socket.socket, program: Callable[[], None]) -> int:
    """Run a program in a child that dies with this process, and return its PID. ``ps`` shows the ``name``."""
    parent = os.getpid()
    if pid := os.fork():
        return pid
    try:
        die_with_parent(parent)
        parents_socket.close()
        with contextlib.suppress(OSError):
            Path("/proc/self/comm").write_text(name)
        program()
    except Exception:  # noqa: BLE001 - the child must never return into its parent's code
        traceback.print_exc()
    finally:
        os._exit(1)
