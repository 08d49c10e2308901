"""Runs asyncio's own event loop on a virtual clock, for `plasmacloud.sim.kernel` and for unit tests.

ChainFire's members run on `SimLoop` instead, because their recorded seeds depend on its order of callbacks.
"""

import asyncio
import selectors
from abc import abstractmethod
from collections.abc import Callable
from typing import Any

Ready = list[tuple[selectors.SelectorKey, int]]

_BUSY_TURNS, _BUSY_S = 32, 0.0002
"""A loop that never waits takes this long for so many iterations. Otherwise it would stop the clock."""


class SkippingSelector(selectors.BaseSelector):
    """A selector that lets virtual time pass where a real one would wait."""

    _busy_turns = 0

    @abstractmethod
    def poll(self) -> Ready:
        """Return the sockets that are ready now."""

    @abstractmethod
    def skip(self, timeout_s: float | None) -> None:
        """Let virtual time pass until the timeout or a call of `wake`."""

    def wake(self) -> None:
        """End a `skip` early. This is needed only if other threads run meanwhile."""

    def select(self, timeout: float | None = None) -> Ready:
        if (ready := self.poll()) or timeout == 0:
            self._busy_turns += 1
            if self._busy_turns < _BUSY_TURNS:
                return ready
            timeout = _BUSY_S
        self._busy_turns = 0
        self.skip(timeout)
        return self.poll()


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that never waits in real time and starts no real thread. ``selector`` advances ``clock``."""

    def __init__(self, selector: SkippingSelector, clock: Callable[[], float]) -> None:
        super().__init__(selector)
        self._write_to_self = selector.wake
        self.time = clock  # type: ignore[method-assign]

    def _make_self_pipe(self) -> None:
        """Do without the real socket pair with which other threads would wake the loop."""

    _close_self_pipe = _make_self_pipe

    def start_work(self, work: Callable[[], None]) -> None:
        """Schedule a call that a real loop would give to a thread."""
        self.call_soon(work)

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        future = self.create_future()

        def finish(setter: Callable[[Any], None], outcome: object) -> None:
            if not future.cancelled():
                setter(outcome)

        def work() -> None:
            try:
                self.call_soon_threadsafe(finish, future.set_result, func(*args))
            except Exception as error:  # noqa: BLE001 - the awaiting coroutine raises it
                self.call_soon_threadsafe(finish, future.set_exception, error)

        self.start_work(work)
        return future
