"""A server that is refused memory ends at once, as if the kernel had killed it.

A `MemoryError` can come between any two statements, also of the code that handles it. What is left holds its port and
answers nobody, and is never started again. A crash is what every server here is built to survive.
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
    """From now on: when a `MemoryError` reaches the loop, or the log."""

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
