"""The fencing token that keeps a delayed request from undoing a later change.

The destination issues a random token, which revokes the source's previous one, and checks it in the transaction of each
change. Unlike a counter, it stays unique when either site is restored. A sender gets its token before it reads an
object, and has one request per key in flight, so the changes under one token arrive in order. The exception is a
request with an unknown outcome, whose token is replaced before another state of that key is sent.
"""

import asyncio
import math
import time
from typing import Final

from plasmacloud.lightningstor.sites.destination import Destination

_UNFENCED_S: Final = 60.0
"""How long to send without a token before asking again. A destination may refuse to issue one."""


class FencingToken:
    """One sender's token. ``unanswered`` holds the outbox revision of each key whose request may still arrive."""

    def __init__(self, destination: Destination) -> None:
        self._destination, self._lock = destination, asyncio.Lock()
        self._token, self._valid_until_s = "", 0.0
        self.unanswered: dict[str, int] = {}

    async def get(self, source: str) -> str:
        """Return the current token, or "" if the destination issues none. Raises `S3Failed`."""
        async with self._lock:
            if time.monotonic() >= self._valid_until_s:
                self._token = await self._destination.new_token(source)
                self._valid_until_s = math.inf if self._token else time.monotonic() + _UNFENCED_S
                self.unanswered.clear()
            return self._token

    def discard(self, token: str) -> None:
        """Have a token replaced before the next change, unless that has already happened."""
        if token == self._token:
            self._valid_until_s = 0.0
