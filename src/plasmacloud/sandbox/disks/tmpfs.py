"""The first process of a mount namespace, which holds a tmpfs. Usage: ``tmpfs.py FD FOLDER BYTES``.

The file system is visible to processes that join the namespace, and disappears when all of them have exited. Commands
arrive on the socket ``FD``: ``full`` shrinks the tmpfs to its contents, and ``free`` restores its size. The response
holds the free bytes and the errno from writing one more page, or 0.

This file uses only the standard library and runs no external program, because mount(8) is not available to every user
on every system.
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
    """Mount or remount a tmpfs of ``size`` bytes, or raise `OSError`."""
    options = f"size={size},mode=0700".encode()
    if _libc.mount(b"tmpfs", folder.encode(), b"tmpfs", ctypes.c_ulong(flags), options) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def fill(folder: str) -> None:
    """Shrink the tmpfs until no page is free, retrying if it grows meanwhile.

    Raises `OSError` if that keeps failing.
    """
    for attempt in range(_ATTEMPTS):
        found = os.statvfs(folder)
        try:
            mount(folder, (found.f_blocks - found.f_bfree) * found.f_frsize, _MS_REMOUNT)
            return
        except OSError:  # the contents grew in the meantime
            if attempt == _ATTEMPTS - 1:
                raise


def refused(folder: str) -> int:
    """Try to write one more page, and return the errno, or 0 on success."""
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
