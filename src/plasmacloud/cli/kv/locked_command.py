"""A command that runs only as long as a lock is held.

It shares the terminal with us, as if it had been called directly. When the lock is in danger it is told to end, with
all that it has started, and killed before anybody else can have the lock.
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
_LOOK_S: Final = 0.05


class LockedCommand:
    """One command."""

    def __init__(self, argv: Sequence[str], facts: Mapping[str, str]) -> None:
        """``facts``: variables beside those of this process."""
        self._argv = argv
        self._environment = {**os.environ, **facts}
        self._child: asyncio.subprocess.Process | None = None

    async def run(self, held: "Turn", ttl_s: float) -> int | None:
        """Its exit status as a shell tells it; None: it was stopped, because the lock was lost or about to be.

        From a third of ``ttl_s`` before others can have the lock on it is told to end; then it is killed. Raises
        `OSError` when it cannot be started.
        """
        parent = os.getpid()
        self._child = await asyncio.create_subprocess_exec(
            *self._argv, env=self._environment, preexec_fn=lambda: die_with_parent(parent)
        )
        loop = asyncio.get_running_loop()
        ending, danger = loop.create_task(self._child.wait()), loop.create_task(_danger(held, ttl_s / 3))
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
        """A signal to us is meant for the command. What a key of the terminal sends it has got already."""
        if signum in _FROM_THE_TERMINAL and _is_in_foreground():
            return
        if self._child is not None and self._child.returncode is None:
            self._child.send_signal(signum)

    async def _stop(self, grace_s: float) -> None:
        """SIGTERM, and SIGKILL to whatever is left then."""
        assert self._child is not None
        adopt_orphans()  # those whose parents end first are found all the same
        until_s = boottime_s() + grace_s
        _send(signal.SIGTERM)
        while descendants(os.getpid()):
            if boottime_s() >= until_s:
                _send(signal.SIGKILL)
            await asyncio.sleep(_LOOK_S)
        await self._child.wait()


async def _danger(held: "Turn", margin_s: float) -> None:
    """Return when the lock is lost, or will be in so many seconds unless its lease is renewed meanwhile."""
    while (left_s := held.valid_until() - boottime_s() - margin_s) > 0:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                await held.lost.wait()
                return


def _is_in_foreground() -> bool:
    """Whether the terminal's keys send signals to us and to the command alike."""
    for descriptor in range(3):
        with contextlib.suppress(OSError):
            return os.tcgetpgrp(descriptor) == os.getpgrp()
    return False


def _send(signum: int) -> None:
    for pid in descendants(os.getpid()):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def descendants(pid: int) -> list[int]:
    """The living children of a process, and theirs."""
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
