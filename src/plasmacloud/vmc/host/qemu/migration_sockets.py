"""Shuts down the sockets of an outgoing migration without QEMU's help.

QEMU performs the TLS handshake on a blocking socket in its main loop, and `yank` knows a connection only after that.
If the target dies meanwhile, the guest hangs permanently: nothing is in flight, so TCP never times out. A blocked QEMU
also accepts no new monitor connection. The agent therefore duplicates the sockets, which takes ptrace permission.
"""

import contextlib
import ctypes
import errno
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.base.logging import get_logger

_PIDFD_GETFD: Final = 438
_SO_PEERNAME: Final = 28
"""Unlike `getpeername`, it also works while a socket is connecting."""

_libc = ctypes.CDLL(None, use_errno=True)
log = get_logger("agent")


def shut_down_sockets(pid: int, address: str) -> None:
    """Shut down a process's connections to ``address``, so that every call that waits for them returns."""
    host, port = parse_address(address)
    ip = ipaddress.ip_address(host)
    family, offset = (socket.AF_INET, 4) if ip.version == 4 else (socket.AF_INET6, 8)
    target = struct.pack("H", family) + port.to_bytes(2) + ip.packed
    try:
        for descriptor in _duplicate_sockets(pid):
            # Unconnected sockets and those of other families may refuse.
            with contextlib.suppress(OSError), socket.fromfd(descriptor, family, socket.SOCK_STREAM) as connection:
                peer = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, offset + len(ip.packed))
                if peer[:4] + peer[offset:] == target:
                    connection.shutdown(socket.SHUT_RDWR)
    except (FileNotFoundError, ProcessLookupError):
        pass  # The process has ended.
    except OSError as error:
        log.warning("cannot shut down a migration's sockets; QEMU may stay blocked", pid=pid, problem=str(error))


def _duplicate_sockets(pid: int) -> Iterator[int]:
    """Yield a descriptor for each socket of a process, which is valid until the next one. Raises `OSError`."""
    numbers = []
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # It has just been closed.
            if str(entry.readlink()).startswith("socket:"):
                numbers.append(int(entry.name))
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, process := os.pidfd_open(pid))
        for number in numbers:
            if (duplicate := _libc.syscall(*map(ctypes.c_long, (_PIDFD_GETFD, process, number, 0)))) >= 0:
                try:
                    yield duplicate
                finally:
                    os.close(duplicate)
            elif (code := ctypes.get_errno()) != errno.EBADF:
                raise OSError(code, os.strerror(code))
