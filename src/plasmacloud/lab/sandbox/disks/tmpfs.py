"""Holds a small file system in memory at a folder: ``tmpfs.py FD FOLDER BYTES``, as first process of a mount namespace.

The file system is there for the processes that join the namespace, and gone when all of them have ended. Through the
socket ``FD`` come orders: ``full`` makes it as small as what is in it, ``free`` makes it what it was. The answer has
the bytes that are free, and the errno with which a further page was refused, or 0.

Nothing but the standard library, and no program: not every system has mount(8) for everybody.
"""

import contextlib
import ctypes
import errno
import os
import socket
import sys

_MS_REMOUNT = 32
_ATTEMPTS = 100
_PAGE = b"x" * 4096
_libc = ctypes.CDLL(None, use_errno=True)


def mount(folder: str, size: int, flags: int = 0) -> None:
    """Raises `OSError`."""
    options = f"size={size},mode=0700".encode()
    if _libc.mount(b"tmpfs", folder.encode(), b"tmpfs", ctypes.c_ulong(flags), options) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def fill(folder: str) -> None:
    """Leave no page free, whatever is written meanwhile. Raises `OSError`."""
    for attempt in range(_ATTEMPTS):
        found = os.statvfs(folder)
        try:
            mount(folder, (found.f_blocks - found.f_bfree) * found.f_frsize, _MS_REMOUNT)
            return
        except OSError:  # more is in it by now
            if attempt == _ATTEMPTS - 1:
                raise


def refused(folder: str) -> int:
    """The errno with which one more page is refused; 0 when it is taken."""
    probe = os.path.join(folder, ".lab-probe")
    try:
        with open(probe, "wb", buffering=0) as file:
            file.write(_PAGE)
    except OSError as error:
        return error.errno or errno.EIO
    finally:
        with contextlib.suppress(OSError):
            os.unlink(probe)
    return 0


def main() -> None:
    folder, size = sys.argv[2], int(sys.argv[3])
    mount(folder, size)
    with socket.socket(fileno=int(sys.argv[1])) as lab:
        lab.send(b"ready")
        while order := lab.recv(64):
            if order == b"full":
                fill(folder)
            else:
                mount(folder, size, _MS_REMOUNT)
            found = os.statvfs(folder)
            lab.send(f"{found.f_bfree * found.f_frsize} {refused(folder)}".encode())


if __name__ == "__main__":
    main()
