"""Starts a program under the disk supervisor: ``launch.py FD FEATURES REGISTRATION COMMAND [ARGUMENT ...]``.

A seccomp filter stops the program, and every process that it starts, in each fsync and fdatasync. The descriptor on
which the supervisor receives these calls is sent through the socket ``FD``, together with ``REGISTRATION``. Then this
process becomes the command. ``FEATURES`` is a comma-separated list of the constants below. For a program that
inherits no descriptor from the lab, ``FD`` is the path of a socket.

This file uses only the standard library, because it runs before every supervised program.
"""

import ctypes
import errno
import os
import signal
import socket
import struct
import sys
from collections.abc import Callable, Collection

TRACK_WRITES = "track-writes"
"""Also stop the program in every call that changes the contents of a file or makes them durable."""
SEPARATE_SYNCS = "separate-syncs"
"""Refuse a write that is also a sync (RWF_DSYNC) as not supported, so that a separate sync follows, which can fail."""
NO_IO_URING = "no-io-uring"
"""Refuse io_uring as container runtimes do. This is for programs that are known to fall back to ordinary calls."""

_MACHINES = {"x86_64": (0, 0xC000003E), "aarch64": (1, 0xC00000B7)}
"""The column in `_NUMBERS`, and the audit architecture."""
_NUMBERS = {
    "seccomp": (317, 277),
    "fsync": (74, 82),
    "fdatasync": (75, 83),
    "sync": (162, 81),
    "syncfs": (306, 267),
    "msync": (26, 227),
    "write": (1, 64),
    "writev": (20, 66),
    "pwrite64": (18, 68),
    "pwritev": (296, 70),
    "pwritev2": (328, 287),
    "sendfile": (40, 71),
    "splice": (275, 76),
    "copy_file_range": (326, 285),
    "truncate": (76, 45),
    "ftruncate": (77, 46),
    "fallocate": (285, 47),
    "creat": (85, None),
    "open": (2, None),
    "openat": (257, 56),
    "openat2": (437, 437),
    "ioctl": (16, 29),
    "mmap": (9, 222),
    "mprotect": (10, 226),
    "io_submit": (209, 2),
    "io_uring_setup": (425, 425),
}
_PR_SET_NO_NEW_PRIVS, _PR_SET_PTRACER = 38, 0x59616D61
_SET_MODE_FILTER = 1
_NEW_LISTENER, _WAIT_KILLABLE = 8, 32
_LOAD, _EQUAL, _ANY_BIT, _RETURN = 0x20, 0x15, 0x45, 0x06
_ALLOW, _ERRNO, _NOTIFY = 0x7FFF0000, 0x00050000, 0x7FC00000
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, 16
RWF_SYNCS = 2 | 4
_MAP_SHARED, _PROT_WRITE = 1, 2
_FICLONE, _FICLONERANGE = 0x40049409, 0x4020940D
_ONLY_IF = {
    # call: (argument, test, value), of which one must hold
    "open": [(1, _ANY_BIT, os.O_TRUNC)],
    "openat": [(2, _ANY_BIT, os.O_TRUNC)],
    "ioctl": [(1, _EQUAL, _FICLONE), (1, _EQUAL, _FICLONERANGE)],
    "mmap": [(3, _ANY_BIT, _MAP_SHARED)],
    "mprotect": [(2, _ANY_BIT, _PROT_WRITE)],
}
_libc = ctypes.CDLL(None, use_errno=True)


def call_numbers(machine: str) -> dict[str, int]:
    """Return the numbers of the system calls that this machine has. Raises `KeyError` for an unknown machine."""
    column = _MACHINES[machine][0]
    return {name: number for name, numbers in _NUMBERS.items() if (number := numbers[column]) is not None}


def program(machine: str, features: Collection[str]) -> bytes:
    """Return the filter in classic BPF. Each step is a code, a jump if true, a jump if false, and a value."""
    numbers = call_numbers(machine)
    steps = [(_LOAD, 0, 0, _ARCHITECTURE), (_EQUAL, 1, 0, _MACHINES[machine][1]), (_RETURN, 0, 0, _ALLOW)]

    def rule(call: str, action: int, condition: tuple[int, int, int] | None = None) -> None:
        tests = []
        if condition is not None:
            argument, test, value = condition
            tests = [(_LOAD, 0, 0, _ARGUMENTS + 8 * argument), (test, 0, 1, value)]
        steps.extend([(_LOAD, 0, 0, _NUMBER), (_EQUAL, 0, len(tests) + 1, numbers[call]), *tests])
        steps.append((_RETURN, 0, 0, action))

    if SEPARATE_SYNCS in features:
        rule("pwritev2", _ERRNO | errno.EOPNOTSUPP, (5, _ANY_BIT, RWF_SYNCS))
    if NO_IO_URING in features:
        rule("io_uring_setup", _ERRNO | errno.ENOSYS)
    for call in [name for name in numbers if name != "seccomp"] if TRACK_WRITES in features else ["fsync", "fdatasync"]:
        for condition in _ONLY_IF.get(call, ()):
            rule(call, _NOTIFY, condition)
        if call not in _ONLY_IF:
            rule(call, _NOTIFY)
    steps.append((_RETURN, 0, 0, _ALLOW))
    return b"".join(struct.pack("HBBI", *step) for step in steps)


def install(machine: str, features: Collection[str]) -> int:
    """Filter this process from now on, and return the descriptor for the supervisor. Raises `OSError`."""
    steps = program(machine, features)
    text = ctypes.create_string_buffer(steps, len(steps))
    whole = ctypes.create_string_buffer(struct.pack("HxxxxxxP", len(steps) // 8, ctypes.addressof(text)))
    _libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    # Since Linux 5.19, signals can be kept from interrupting a call that the supervisor is working on.
    for flags in (_NEW_LISTENER | _WAIT_KILLABLE, _NEW_LISTENER):
        words = (call_numbers(machine)["seccomp"], _SET_MODE_FILTER, flags, ctypes.addressof(whole))
        listener = int(_libc.syscall(*map(ctypes.c_long, words)))
        if listener >= 0:
            return listener
    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _allow_inspection(supervisor: socket.socket) -> None:
    """Let the lab's processes read the arguments of this process's calls where Yama restricts that."""
    (lab,) = struct.unpack_from("i", supervisor.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    _libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(lab), 0, 0, 0)


def at_path(operation: Callable[[str], None], path: str) -> None:
    """Bind or connect a socket to a path, even if it is longer than a socket address may be."""
    directory = os.open(os.path.dirname(path), os.O_PATH)
    try:
        operation(f"/proc/self/fd/{directory}/{os.path.basename(path)}")
    finally:
        os.close(directory)


def _connect(fd_or_path: str) -> socket.socket:
    if fd_or_path.isdecimal():
        return socket.socket(fileno=int(fd_or_path))
    supervisor = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    at_path(supervisor.connect, fd_or_path)
    return supervisor


def main() -> None:
    fd, features, registration, *command = sys.argv[1:]
    with _connect(fd) as supervisor:
        _allow_inspection(supervisor)
        listener = install(os.uname().machine, features.split(","))
        socket.send_fds(supervisor, [os.fsencode(registration)], [listener])
        os.close(listener)
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        sys.exit(f"cannot run {command[0]}: {error.strerror}")


if __name__ == "__main__":
    main()
