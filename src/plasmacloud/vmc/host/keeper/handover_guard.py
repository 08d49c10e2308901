"""A forked process that fences the guests while the keeper executes a new version (`handover`).

When the host's lease is about to expire, it pauses the guests and kills those that do not pause. It only peeks at
QEMU's output for a STOP event, leaving the data for the new keeper. It exits when the new keeper has taken over the
guests, or when the keeper dies, which also kills the guests.
"""

import contextlib
import os
import select
import signal
import socket
from typing import Final, NoReturn

import msgspec

from plasmacloud.base.process import die_with_parent
from plasmacloud.client.leases import boottime_s

READY: Final = b"r"
RELIEVED: Final = b"!"
_STOP: Final = msgspec.json.encode({"execute": "stop", "id": "stop"}) + b"\n"
_LOOK_S: Final = 0.01
_PEEK_BYTES: Final = 1 << 20


class RunningGuest(msgspec.Struct, frozen=True):
    """The descriptors of a running guest's monitor and process."""

    monitor: int
    process: int


def begin(guests: tuple[RunningGuest, ...], *, pause_at_s: float, kill_at_s: float) -> tuple[int, socket.socket]:
    """Fork the guard. Return its PID and a socket on which it sends `READY` once it is watching."""
    ours, theirs = socket.socketpair()
    parent = os.getpid()
    pid = os.fork()
    if pid:
        theirs.close()
        return pid, ours
    try:
        signal.set_wakeup_fd(-1)
        die_with_parent(parent)
        ours.close()
        _watch(guests, theirs, pause_at_s, kill_at_s)
    finally:
        os._exit(1)  # never return into the keeper's code


def relieve(stand_in: socket.socket, timeout_s: float) -> None:
    """Dismiss the guard, and wait until it has exited or cannot be reached."""
    stand_in.settimeout(timeout_s)
    with contextlib.suppress(OSError), stand_in:
        stand_in.sendall(RELIEVED)
        while stand_in.recv(1):
            pass


def end(pid: int) -> None:
    """Kill and reap the guard if it still exists."""
    with contextlib.suppress(OSError):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def has_stopped(said: bytes) -> bool:
    """Return whether QEMU's output shows that a running guest has stopped."""
    return said.rfind(b'"STOP"') > said.rfind(b'"RESUME"')


def _watch(guests: tuple[RunningGuest, ...], keeper: socket.socket, pause_at_s: float, kill_at_s: float) -> NoReturn:
    running = {guest: socket.socket(fileno=os.dup(guest.monitor)) for guest in guests}
    told = False
    keeper.sendall(READY)
    while True:
        now_s = boottime_s()
        if now_s >= pause_at_s and not told:
            told = True
            for monitor in running.values():
                with contextlib.suppress(OSError):  # then it is killed
                    monitor.send(_STOP)
        if told:
            running = {guest: monitor for guest, monitor in running.items() if not has_stopped(_peek(monitor))}
        if now_s >= kill_at_s:
            for guest in running:
                with contextlib.suppress(OSError):  # it has ended
                    signal.pidfd_send_signal(guest.process, signal.SIGKILL)
            running = {}
        next_s = pause_at_s - now_s if not told else _LOOK_S if running else None
        if select.select([keeper], [], [], next_s)[0]:
            os._exit(0)


def _peek(monitor: socket.socket) -> bytes:
    try:
        return monitor.recv(_PEEK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return b""
