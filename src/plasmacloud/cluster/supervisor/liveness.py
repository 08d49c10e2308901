"""Detects roles that have hung.

Readiness may depend on other machines, so its absence never justifies a restart. A liveness probe asks only the process
itself, in its own protocol, and any reply or refusal passes. Only silence counts against it.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.address import Address
from plasmacloud.base.hang_clock import Activity, HangClock, is_stopped, read_activity
from plasmacloud.cluster.supervisor.keeper_view import read_keeper_view

INTERVAL_S: Final = 2.0
REPORTED_S: Final = 3.0
STOPPED_S: Final = 20.0
"""The time after which a role that a signal has stopped is restarted."""
HUNG_S: Final = 60.0
"""The same for a role that may merely be busy, or whose guests would end with it."""
_TIMEOUT_S: Final = 1.5  # This is less than the timeout of the readiness probes that serve as requests.


class Liveness(NamedTuple):
    """A request to a role. It is sent only while the role is not ready, unless it ``is_cheap``."""

    request: Callable[[], Awaitable[object]]
    is_cheap: bool = False

    async def is_silent(self) -> bool:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                await self.request()
        except OSError as error:
            return isinstance(error, TimeoutError)
        return False


def storage_server(address: Address, image_port: int) -> Liveness:
    """Return a probe of both halves of a storage server. The kernel alone would accept connections for a frozen one.

    The NBD threads must send their greeting, and the event loop must close an empty request to a known image port.
    """

    async def request() -> None:
        for port in filter(None, (address.port, image_port)):
            reader, writer = await asyncio.open_connection(address.host, port)
            with contextlib.closing(writer):
                writer.write_eof()
                await reader.read(1)

    return Liveness(request, is_cheap=True)


def keeper_view(host_directory: Path) -> Liveness:
    """Return a probe that waits for a keeper's view."""
    return Liveness(lambda: read_keeper_view(host_directory), is_cheap=True)


class HangWatch:
    """The evidence against one process of a role."""

    def __init__(self, pid: int, liveness: Liveness | None, *, has_guests: bool) -> None:
        self.pid = pid
        self._liveness = liveness
        self._has_guests = has_guests
        self._was_ready = False  # A role may be silent for long while it recovers its data at startup.
        self._clock = HangClock(INTERVAL_S + _TIMEOUT_S)
        self._activity = Activity("", 0.0)

    @property
    def is_unresponsive(self) -> bool:
        return self._clock.hung_s >= REPORTED_S

    @property
    def needs_restart(self) -> bool:
        return self._clock.fatal_s >= (STOPPED_S if self._activity.is_stopped and not self._has_guests else HUNG_S)

    async def observe(self, now_s: float, *, is_ready: bool) -> None:
        """Probe the process. Call this every `INTERVAL_S`."""
        self._was_ready |= is_ready
        probe = self._liveness if self._was_ready else None
        if is_stopped(self.pid) or (probe is not None and (probe.is_cheap or not is_ready) and await probe.is_silent()):
            self._activity = read_activity(self.pid)
            self._clock.observe(now_s, self._activity)
        else:
            self._clock = HangClock(INTERVAL_S + _TIMEOUT_S)
