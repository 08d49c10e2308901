"""Waiting for a condition. The deadline only catches hangs, so it is the same for all tests and generous."""

import asyncio
import inspect
import os
import time

DEADLINE_S = 120.0 * float(os.environ.get("PLASMA_TEST_SLOWDOWN", "1"))
"""The timeout for anything that is expected to happen. A shorter one is right only if its expiry is under test."""
_SHORTEST_PAUSE_S = 0.005
_LONGEST_PAUSE_S = 0.5


def wait_until(condition, what="", *, timeout=DEADLINE_S, tolerate=(), explain=None):
    """Call ``condition`` until it returns a true value, and return that value.

    The exception types in ``tolerate`` count as "not yet". After ``timeout`` seconds, the test fails with ``what``,
    the last result, and the text that ``explain`` returns, such as the end of a server's log.
    """
    wait = _Wait(condition, what, timeout, explain)
    while True:
        started_s = time.monotonic()
        try:
            if result := condition():
                assert not inspect.isawaitable(result), "use wait_until_async for an asynchronous condition"
                return result
        except tolerate as error:
            result = error
        time.sleep(wait.pause_or_fail(started_s, result))


async def wait_until_async(condition, what="", *, timeout=DEADLINE_S, tolerate=(), explain=None):
    """Wait like `wait_until` without blocking the event loop. ``condition`` may return an awaitable."""
    wait = _Wait(condition, what, timeout, explain)
    while True:
        started_s = time.monotonic()
        try:
            result = condition()
            if inspect.isawaitable(result):
                result = await result
            if result:
                return result
        except tolerate as error:
            result = error
        await asyncio.sleep(wait.pause_or_fail(started_s, result))


def pause_after(check_s, waited_s):
    """Return the pause before the next check. It grows, so that polling does not starve the servers under test."""
    return max(_SHORTEST_PAUSE_S, min(max(4 * check_s, waited_s / 20), waited_s / 4, _LONGEST_PAUSE_S))


class _Wait:
    def __init__(self, condition, what, timeout, explain):
        self._what = what or getattr(condition, "__qualname__", repr(condition))
        self._timeout, self._explain = timeout, explain
        self._started_s = time.monotonic()

    def pause_or_fail(self, check_started_s, result):
        """Fail only if the check began after the deadline, so that a stalled test process gets one more look."""
        if check_started_s - self._started_s > self._timeout:
            details = f"\n{self._explain()}" if self._explain else ""
            raise AssertionError(f"timed out after {self._timeout:g} s: {self._what}; last result: {result!r}{details}")
        now_s = time.monotonic()
        return pause_after(now_s - check_started_s, now_s - self._started_s)
