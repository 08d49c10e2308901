"""An intercepted system call, and access through /proc to the thread that made it."""

import contextlib
import errno
import fcntl
import functools
import os
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from plasmacloud.sandbox.disks.launch import call_numbers

_RECEIVE: Final = 0xC0502100
_SEND: Final = 0xC0182101
_IS_VALID: Final = 0x80082102
_SET_FLAGS: Final = 0x40082104
_SYNC_WAKE_UP: Final = 1
_CONTINUE: Final = 1
_NOTIFICATION: Final = struct.Struct("QI4xi12x6q")
_IOVEC: Final = struct.Struct("QQ")
_IOV_MAX: Final = 1024
_PATH_MAX: Final = 4096
AT_FDCWD: Final = -100


class Descriptor(NamedTuple):
    """The state of an open file."""

    position: int
    flags: int


class Call(NamedTuple):
    """One stopped call. The methods that inspect the calling thread raise `OSError`."""

    listener: int
    id: int
    thread: int
    number: int
    arguments: tuple[int, ...]

    @property
    def name(self) -> str:
        return _names()[self.number]

    def answer(self, error: int | None = None) -> None:
        """Let the kernel execute the call, or end it with ``error``, which is an errno or 0 for success."""
        response = struct.pack("QqiI", self.id, 0, -(error or 0), _CONTINUE if error is None else 0)
        try:
            fcntl.ioctl(self.listener, _SEND, response)
        except OSError as problem:
            if problem.errno != errno.ENOENT:  # The thread was killed, or it was interrupted and will call again.
                raise

    def is_waiting(self) -> bool:
        """Return whether the thread still waits for the answer."""
        try:
            fcntl.ioctl(self.listener, _IS_VALID, struct.pack("Q", self.id))
        except OSError:
            return False
        return True

    def link(self, argument: int) -> str:
        """Return the link in /proc to the file whose descriptor is this argument."""
        return f"/proc/{self.thread}/fd/{self._int(argument)}"

    def descriptor(self, argument: int) -> Descriptor:
        """Return the position and the flags of the descriptor that is this argument."""
        words = _read(f"/proc/{self.thread}/fdinfo/{self._int(argument)}", 128).split()
        return Descriptor(int(words[1]), int(words[3], 8))

    def integer_at(self, argument: int) -> int:
        """Return the 64-bit integer that this argument points to."""
        return int.from_bytes(self._memory(argument, 8), "little")

    def vector_bytes(self) -> int:
        """Return the total length of the buffers of writev and its relatives."""
        count = min(max(self._int(2), 0), _IOV_MAX)
        vectors = self._memory(1, count * _IOVEC.size)
        if len(vectors) % _IOVEC.size:
            raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))
        return sum(length for _, length in _IOVEC.iter_unpack(vectors))

    def path(self, argument: int, directory: int | None = None) -> str:
        """Return a path by which the supervisor reaches the file that this argument names.

        ``directory`` is the argument that holds the descriptor to which a relative name refers.
        """
        name = os.fsdecode(self._memory(argument, _PATH_MAX).partition(b"\0")[0])
        if name.startswith("/"):
            return f"/proc/{self.thread}/root{name}"
        if directory is None or self._int(directory) == AT_FDCWD:
            return f"/proc/{self.thread}/cwd/{name}"
        return f"{self.link(directory)}/{name}"

    def shared_mappings(self) -> Iterator[str]:
        """Yield a path to each file with a shared mapping in the address range of the first two arguments."""
        start, end = self.arguments[0], self.arguments[0] + self.arguments[1]
        with open(f"/proc/{self.thread}/maps", "rb") as maps:
            for line in maps:
                addresses, permissions, *rest = line.rstrip(b"\n").split(maxsplit=5)
                if permissions.endswith(b"s") and rest[-1].startswith(b"/"):
                    low, high = (int(address, 16) for address in addresses.split(b"-"))
                    if low < end and start < high:
                        yield f"/proc/{self.thread}/root{os.fsdecode(rest[-1])}"

    def process(self) -> int:
        """Return the PID of the process that the thread belongs to."""
        return int(_read(f"/proc/{self.thread}/status", 512).partition(b"\nTgid:")[2].split()[0])

    def may_be_running(self) -> bool:
        """Return False only if the thread is known to have left this call, which was answered earlier."""
        try:
            state = _read(f"/proc/{self.thread}/syscall", 32).split()
        except OSError as error:
            return error.errno not in (errno.ENOENT, errno.ESRCH)
        return not state or state[0] in (b"running", b"%d" % self.number)

    def _int(self, argument: int) -> int:
        """Return an argument of the C type int, whose upper half is undefined."""
        return (self.arguments[argument] + (1 << 31)) % (1 << 32) - (1 << 31)

    def _memory(self, argument: int, size: int) -> bytes:
        return _read(f"/proc/{self.thread}/mem", size, self.arguments[argument])


def receive(listener: int) -> Call | None:
    """Return the next call, or None if its thread has been killed or interrupted meanwhile."""
    notification = bytearray(_NOTIFICATION.size)
    try:
        fcntl.ioctl(listener, _RECEIVE, notification)
    except OSError:
        return None
    fields = _NOTIFICATION.unpack(notification)
    return Call(listener, fields[0], fields[1], fields[2], fields[3:])


def switch_directly(listener: int) -> None:
    """Ask the kernel to run the supervisor on the caller's CPU, which is several times faster (Linux 6.6)."""
    with contextlib.suppress(OSError):
        fcntl.ioctl(listener, _SET_FLAGS, _SYNC_WAKE_UP)


@functools.cache
def _names() -> dict[int, str]:
    return {number: name for name, number in call_numbers(os.uname().machine).items()}


def _read(path: str, size: int, offset: int = 0) -> bytes:
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.pread(fd, size, offset)
    finally:
        os.close(fd)
