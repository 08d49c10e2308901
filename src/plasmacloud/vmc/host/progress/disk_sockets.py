"""Reads the TCP state of guests' NBD connections through sock_diag(7), which needs no answer from QEMU.

It also shortens their keepalive time, for which QEMU has no option. If a server has given up a connection during an
outage, or its reset was lost, a QEMU that awaits a reply would otherwise learn of that after two hours.
"""

import contextlib
import ctypes
import os
import socket
import struct
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base import netlink

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _INET_DIAG_INFO, _ESTABLISHED = 4, 20, 2, 1
_MESSAGE: Final = struct.Struct("=56xII4xI")  # struct inet_diag_msg: rqueue, wqueue, inode
_TCP_INFO: Final = struct.Struct("=44xI4xI64xQQ")  # last_data_sent, last_data_recv, bytes_acked, bytes_received
_SYS_PIDFD_GETFD: Final = 438  # on every architecture
_KEEPALIVE: Final = {socket.TCP_KEEPCNT: 127, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPIDLE: 5}
"""An idle connection still survives an outage of ten minutes."""


class DiskSocket(NamedTuple):
    """A connection's counters. ``awaits_reply`` is certain if true, but misses a request that a reply has followed."""

    inode: int
    sent_bytes: int
    received_bytes: int
    awaits_reply: bool


class DiskSockets:
    """Finds the connections of processes. It lists their descriptors only when a new connection has appeared."""

    def __init__(self) -> None:
        self._seen: set[int] = set()
        self._inodes: dict[int, dict[int, int]] = {}  # by PID: the descriptor of each inode

    def read(self, pids: Collection[int], ports: Collection[int]) -> dict[int, frozenset[DiskSocket]]:
        """Return each process's connections to these ports. There are none if the kernel does not tell."""
        sockets = {each.inode: each for port in ports for each in _connections_to(port)}
        cached = self._inodes if sockets.keys() <= self._seen else {}
        self._inodes = {pid: cached[pid] if pid in cached else _socket_inodes(pid) for pid in pids}
        for pid, inodes in self._inodes.items():
            for inode in inodes.keys() & sockets.keys() - self._seen:
                _shorten_keepalive(pid, inodes[inode], inode)
        self._seen = set(sockets)
        return {pid: frozenset(sockets[it] for it in own.keys() & self._seen) for pid, own in self._inodes.items()}


def _connections_to(port: int) -> Iterator[DiskSocket]:
    for family in (socket.AF_INET, socket.AF_INET6):
        query = struct.pack("=BBBxI", family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), 1 << _ESTABLISHED)
        query += struct.pack(">2xH44x", port)
        with contextlib.suppress(OSError, KeyError, struct.error):
            for message in netlink.request(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, query, dump=True):
                unread, unacknowledged, inode = _MESSAGE.unpack_from(message)
                info = netlink.attributes(message[_MESSAGE.size :])[_INET_DIAG_INFO]
                sent_ago_ms, received_ago_ms, sent, received = _TCP_INFO.unpack_from(info)
                awaits_reply = not unread and (unacknowledged > 0 or sent_ago_ms < received_ago_ms)
                yield DiskSocket(inode, sent, received, awaits_reply)


def _socket_inodes(pid: int) -> dict[int, int]:
    inodes = {}
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if (target := str(descriptor.readlink())).startswith("socket:["):
                    inodes[int(target.removeprefix("socket:[")[:-1])] = int(descriptor.name)
    return inodes


def _shorten_keepalive(pid: int, descriptor: int, inode: int) -> None:
    """Set the options through a copy of another process's descriptor, if pidfd_getfd(2) permits that."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        stack.callback(os.close, process := os.pidfd_open(pid))
        if (copy := ctypes.CDLL(None).syscall(_SYS_PIDFD_GETFD, process, descriptor, 0)) < 0:
            return
        stack.callback(os.close, copy)
        if os.fstat(copy).st_ino == inode:  # The descriptor may have been reused.
            with socket.fromfd(copy, socket.AF_INET, socket.SOCK_STREAM) as connection:
                for option, value in _KEEPALIVE.items():
                    connection.setsockopt(socket.IPPROTO_TCP, option, value)
