"""Orders equivalent servers so that unresponsive ones are tried last.

A frozen server accepts connections and requests but never responds. A change that was sent to it cannot safely be sent
again, so servers are first probed with a health check. One that fails the probe is tried last for a while.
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
"""How long an unresponsive server is not probed.

Up to 50 % of jitter is added, so that clients do not return together.
"""


class CircuitBreaker:
    """One client's view of which servers respond. ``now`` is a monotonic clock in seconds."""

    def __init__(
        self, servers: Sequence[Url], tls: ssl.SSLContext | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._tls = tls
        self._now = now
        self._skipped_until_s = dict.fromkeys(servers, -math.inf)

    async def in_order(self) -> list[Url]:
        """Return all servers, with unresponsive ones last. None is left out, because it may only be slow."""
        for server in self._sorted()[:-1]:
            try:
                await fetch("GET", server.below("/livez"), timeout_s=PROBE_S, tls=self._tls)
            except HttpFailed:
                self._skipped_until_s[server] = self._now() + OPEN_S * random.uniform(1, 1.5)
            else:
                self._skipped_until_s[server] = -math.inf
                break
        return self._sorted()

    def _sorted(self) -> list[Url]:
        now_s = self._now()
        return sorted(self._skipped_until_s, key=lambda server: max(self._skipped_until_s[server], now_s))
