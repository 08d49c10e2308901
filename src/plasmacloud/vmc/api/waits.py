"""Timeouts for long-polling requests, which also expire when the server shuts down."""

import asyncio
import contextlib
from collections.abc import AsyncIterator


class Waits:
    """The pending waits of one server."""

    def __init__(self) -> None:
        self._open: set[asyncio.Timeout] = set()
        self.over = False

    def end(self) -> None:
        """Expire all current and future waits, because the server is shutting down."""
        self.over = True
        for wait in self._open:
            wait.reschedule(asyncio.get_running_loop().time())

    @contextlib.asynccontextmanager
    async def within(self, seconds: float) -> AsyncIterator[None]:
        """Cancel the enclosed block after ``seconds``, without raising an error."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0 if self.over else seconds) as wait:
                self._open.add(wait)
                try:
                    yield
                finally:
                    self._open.remove(wait)
