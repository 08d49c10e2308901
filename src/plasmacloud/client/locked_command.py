"""A child process that runs only while a lock is held.

It shares our terminal, as if it had been run directly. When the lock is about to be lost, the process and its
descendants get SIGTERM, and are killed before another client can acquire the lock.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from plasmacloud.base.process import adopt_orphans, die_with_parent
from plasmacloud.client.leases import boottime_s

if TYPE_CHECKING:
    from plasmacloud.client import Turn

_FROM_THE_TERMINAL: Final = frozenset({signal.SIGINT, signal.SIGQUIT})
_POLL_S: Final = 0.05


class LockedCommand:
    """A command to run under a lock."""

    def __init__(self, argv: Sequence[str], variables: Mapping[str, str]) -> None:
        """Prepare the command. ``variables`` are added to this process's environment."""
        self._argv = argv
        self._environment = {**os.environ, **variables}
        self._child: asyncio.subprocess.Process | None = None

    async def run(self, held: "Turn", ttl_s: float) -> int | None:
        """Run the command and return its shell-style exit status, or None if it was stopped for loss of the lock.

        The command gets SIGTERM a third of ``ttl_s`` before another client can acquire the lock, and is then killed.
        Raises `OSError` if it cannot be started.
        """
        parent = os.getpid()
        self._child = await asyncio.create_subprocess_exec(
            *self._argv, env=self._environment, preexec_fn=lambda: die_with_parent(parent)
        )
        loop = asyncio.get_running_loop()
        ending, danger = loop.create_task(self._child.wait()), loop.create_task(_lock_at_risk(held, ttl_s / 3))
        try:
            await asyncio.wait({ending, danger}, return_when=asyncio.FIRST_COMPLETED)
            if ending.done():
                status = ending.result()
                return status if status >= 0 else 128 - status
            await self._stop(min(ttl_s / 3, held.valid_until() - boottime_s()))
            return None
        finally:
            danger.cancel()

    def pass_on(self, signum: int) -> None:
        """Forward a signal to the command, unless the terminal has already delivered it."""
        if signum in _FROM_THE_TERMINAL and _is_in_foreground():
            return
        if self._child is not None and self._child.returncode is None:
            self._child.send_signal(signum)

    async def _stop(self, grace_s: float) -> None:
        """Send SIGTERM to all descendants, then SIGKILL to those still running after ``grace_s``."""
        assert self._child is not None
        adopt_orphans()  # so that processes whose parents exit first are still found
        until_s = boottime_s() + grace_s
        _send(signal.SIGTERM)
        while descendants(os.getpid()):
            if boottime_s() >= until_s:
                _send(signal.SIGKILL)
            await asyncio.sleep(_POLL_S)
        await self._child.wait()


async def _lock_at_risk(held: "Turn", margin_s: float) -> None:
    """Wait until the lock is lost or its lease is within ``margin_s`` of expiring."""
    while (left_s := held.valid_until() - boottime_s() - margin_s) > 0:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                await held.lost.wait()
                return


def _is_in_foreground() -> bool:
    """Return whether we are in the terminal's foreground process group, so its signals also reach the command."""
    for descriptor in range(3):
        with contextlib.suppress(OSError):
            return os.tcgetpgrp(descriptor) == os.getpgrp()
    return False


def _send(signum: int) -> None:
    for pid in descendants(os.getpid()):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def descendants(pid: int) -> list[int]:
    """Return the PIDs of all live descendants of a process."""
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent = path.read_text(errors="replace").rpartition(")")[2].split()[:2]
            if state != "Z":
                children.setdefault(int(parent), []).append(int(path.parent.name))
    found = [pid]
    for each in found:
        found += children.get(each, [])
    return found[1:]
