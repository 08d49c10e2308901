"""Immediate exit when a server runs out of memory, as if the kernel had killed it.

A `MemoryError` can occur between any two statements, even in its handler. A half-working process would hold its port,
answer nothing and never be restarted, whereas every server here is designed to survive a crash.
"""

import asyncio
import os
import signal
from typing import Any, Final

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.logging import on_memory_error

_LAST_WORDS: Final = b"error: out of memory, ending at once; raise this process's limits, or free memory\n"
_STATUS: Final = int(ExitCode.FAILED)


def crash_when_out_of_memory(loop: asyncio.AbstractEventLoop) -> None:
    """Exit the process whenever a `MemoryError` reaches the event loop or the log."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if isinstance(context.get("exception"), MemoryError):
            _crash()
        loop.default_exception_handler(context)

    loop.set_exception_handler(handle)
    on_memory_error(_crash)


def _crash() -> None:
    try:
        signal.alarm(1)  # ends the process if nobody reads its log
        os.write(2, _LAST_WORDS)
    finally:
        os._exit(_STATUS)
