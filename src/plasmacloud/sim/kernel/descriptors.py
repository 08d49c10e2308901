"""The file descriptors of simulated processes."""

import errno
import itertools
import os
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.machine import Process

FIRST_DESCRIPTOR = 1 << 24
"""Simulated descriptors lie above the real ones, and are never reused, so a late finalizer closes nothing."""

_numbers = itertools.count(FIRST_DESCRIPTOR)
_open: dict[int, "Descriptor"] = {}
D = TypeVar("D", bound="Descriptor")


def os_error(code: int, *path: object) -> OSError:
    return OSError(code, os.strerror(code), *map(str, path))


class Descriptor:
    """An open file or a socket, which is closed at the latest when its process ends."""

    def __init__(self, process: "Process") -> None:
        self.process = process
        self.number = next(_numbers)
        _open[self.number] = process.descriptors[self.number] = self

    def fileno(self) -> int:
        return self.number

    def close(self) -> None:
        if self.number >= 0:
            del _open[self.number], self.process.descriptors[self.number]
            self.number = -1
            self._release()

    def _release(self) -> None:
        raise NotImplementedError


def lookup(number: int, kind: type[D]) -> D:
    if not isinstance(descriptor := _open.get(number), kind):
        raise os_error(errno.EBADF)
    return descriptor
