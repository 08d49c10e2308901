"""Shifting and restoring the wall clock of one process.

This requires ptrace access: the same user and, where Yama restricts tracing to ancestors, the lab process that started
it.
"""

import functools
import os
import platform
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from plasmacloud.sandbox.clocks.vdso import MACHINE, patches


class Library(NamedTuple):
    """The vDSO of a process."""

    at: int
    image: bytes


def library(pid: int) -> Library:
    """Read the vDSO of a process, or raise `OSError`."""
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith("[vdso]"):
            begin, end = (int(word, 16) for word in line.split()[0].split("-"))
            with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
                memory.seek(begin)
                return Library(begin, memory.read(end - begin))
    raise OSError(f"process {pid} has no vDSO")


def instruction_pointers(pid: int) -> list[int]:
    """Return the instruction pointer of each thread of a stopped process."""
    found = []
    for file in Path(f"/proc/{pid}/task").glob("*/syscall"):
        words = file.read_text().split()
        if len(words) < 3:
            raise BlockingIOError(f"a thread of process {pid} is still running")
        found.append(int(words[-1], 16))
    return found


def write(pid: int, wanted: dict[int, bytes]) -> bool:
    """Patch the vDSO of a stopped process. Return False, without writing, if a thread is inside the affected code."""
    at, _ = library(pid)
    spans = [range(at + place, at + place + len(code)) for place, code in wanted.items()]
    if any(place in span for place in instruction_pointers(pid) for span in spans):
        return False
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        for place, code in wanted.items():
            memory.seek(at + place)
            memory.write(code)
    return True


def shift(pid: int, seconds: int) -> dict[int, bytes]:
    """Shift the wall clock of a stopped process, and return the original code so that `write` can restore it.

    Raises `OSError` or `ValueError`, in which case nothing has changed.
    """
    image = library(pid).image
    wanted = patches(image, seconds)
    if not write(pid, wanted):
        raise BlockingIOError(f"a thread of process {pid} is reading the clock")
    return {place: image[place : place + len(code)] for place, code in wanted.items()}


@functools.lru_cache(maxsize=1)
def clocks_problem() -> str | None:
    """Return why clocks cannot be shifted on this machine, or None if they can. The probe runs once per process."""
    if platform.machine() != MACHINE:
        return f"the lab can change clocks on {MACHINE} only"
    program = "print(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as waiting:
        assert waiting.stdout is not None
        try:
            waiting.stdout.readline()
            os.kill(waiting.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, waiting.pid, os.WSTOPPED | os.WNOWAIT)
            shift(waiting.pid, 1)
        except (OSError, ValueError) as error:
            return f"cannot shift the clock of a process: {error}"
        finally:
            waiting.kill()
    return None
