"""Looks after the guests while the keeper's process begins to run another program (`handover`).

A child of that process, made just before, which does one thing: when the host's lease is about to run out, it has the
guests pause, and kills those that do not. It reads nothing of what QEMU says, which is for the next program; it only
looks whether STOP is among it. When that program has begun to look after the guests itself, it says so, and this
process ends. It ends as well when the keeper does, and so do the guests.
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
    """Descriptors of its monitor and of its process."""

    monitor: int
    process: int


def begin(guests: tuple[RunningGuest, ...], *, pause_at_s: float, kill_at_s: float) -> tuple[int, socket.socket]:
    """Fork it. Returns its PID, and a socket on which it says `READY` when it watches."""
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
        os._exit(1)  # whatever happens: this is no second keeper


def relieve(stand_in: socket.socket, timeout_s: float) -> None:
    """Whoever calls this looks after the guests. Returns when the other one does not any more, or cannot be asked."""
    stand_in.settimeout(timeout_s)
    with contextlib.suppress(OSError), stand_in:
        stand_in.sendall(RELIEVED)
        while stand_in.recv(1):
            pass


def end(pid: int) -> None:
    """Kill it, if it is still there; it is a child of this process."""
    with contextlib.suppress(OSError):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def stands_still(said: bytes) -> bool:
    """Whether a guest that ran has stopped, from what its QEMU has said since."""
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
            running = {guest: monitor for guest, monitor in running.items() if not stands_still(_peek(monitor))}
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
