"""Which of several equal servers to ask first.

A frozen server takes connections and requests, and answers none. A change that was sent there must not be sent again,
so it has to be found out before: by a question that costs nothing. Who fails it is asked last for a while.
"""

import math
import random
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Final

from plasmacloud.common.http_api.http_client import HttpFailed, Url, fetch

PROBE_S: Final = 1.0
OPEN_S: Final = 10.0
"""So long a silent server is not probed again; up to half as long again, so that clients do not come back together."""


class CircuitBreaker:
    """Of one client. ``now``: a monotonic clock, in seconds."""

    def __init__(
        self, servers: Sequence[Url], tls: ssl.SSLContext | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._tls = tls
        self._now = now
        self._open_until_s = dict.fromkeys(servers, -math.inf)

    async def in_order(self) -> list[Url]:
        """All servers, those that are known to be silent last. Nobody is left out: he may only be slow."""
        for server in self._sorted()[:-1]:
            try:
                await fetch("GET", server.below("/livez"), timeout_s=PROBE_S, tls=self._tls)
            except HttpFailed:
                self._open_until_s[server] = self._now() + OPEN_S * random.uniform(1, 1.5)
            else:
                self._open_until_s[server] = -math.inf
                break
        return self._sorted()

    def _sorted(self) -> list[Url]:
        now_s = self._now()
        return sorted(self._open_until_s, key=lambda server: max(self._open_until_s[server], now_s))
