"""Runs asyncio code on a virtual clock, so that a test can show that something does not happen within a minute.

The clock jumps to the next timer whenever the loop is idle. Nothing outside the loop may therefore be awaited: work
for threads runs inline, and TCP connections reach only the handlers of `listen`, through socket pairs.
"""

import asyncio
import contextlib
import functools
import selectors
import socket
import threading
import time

import pytest

from plasmacloud.base.waiting import Polling
from plasmacloud.sim.runtime.virtual_loop import SkippingSelector, VirtualLoop

_START_S, _END_S = 1000.0, 100_000.0


class _RealSockets(SkippingSelector, selectors.DefaultSelector):
    now_s = _START_S

    def poll(self):
        return selectors.DefaultSelector.select(self, 0)

    def skip(self, timeout_s):
        assert timeout_s is not None, "every task waits for something that cannot happen"
        self.now_s += timeout_s + 1e-6  # Without a minimum, rounding could keep a deadline from passing.


class _LoopWithHandlers(VirtualLoop):
    def __init__(self, selector):
        super().__init__(selector, lambda: selector.now_s)
        self.handlers, self.sessions = {}, []

    async def create_connection(self, factory, host=None, port=None, **options):
        if host is None:
            return await super().create_connection(factory, **options)
        if (handler := self.handlers.get(f"{host}:{port}")) is None:
            raise ConnectionRefusedError(f"nothing listens on {host}:{port}")
        ours, theirs = socket.socketpair()
        self.sessions.append(self.create_task(_serve(handler, theirs)))
        return await super().create_connection(factory, sock=ours)


async def _serve(handler, connection):
    reader, writer = await asyncio.open_connection(sock=connection)
    with contextlib.closing(writer), contextlib.suppress(ConnectionError, EOFError):
        await handler(reader, writer)


def listen(address, handler):
    """Serve the connections to ``HOST:PORT`` with ``handler(reader, writer)``."""
    asyncio.get_running_loop().handlers[address] = handler


def in_virtual_time(test):
    """Decorate a coroutine function, so that a call runs it. Other threads keep the real clocks."""

    @functools.wraps(test)
    def run(*arguments, **keywords):
        selector, thread = _RealSockets(), threading.get_ident()

        def virtual(real):
            return lambda *clock: selector.now_s if threading.get_ident() == thread else real(*clock)

        with pytest.MonkeyPatch.context() as patch:
            for name in ("monotonic", "clock_gettime"):
                patch.setattr(time, name, virtual(getattr(time, name)))
            patch.setattr(Polling.__init__, "__defaults__", (time.monotonic,))
            with asyncio.Runner(loop_factory=lambda: _LoopWithHandlers(selector)) as runner:
                return runner.run(asyncio.wait_for(test(*arguments, **keywords), _END_S))

    return run


@contextlib.asynccontextmanager
async def running(*coroutines):
    """Run coroutines in the background of a block. An exception in any of them fails the block."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
