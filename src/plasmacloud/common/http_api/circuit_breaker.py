"""Orders equivalent servers so that unresponsive ones are tried last.

A frozen server accepts connections and requests but never responds. A change that was sent to it cannot safely be sent
again, so servers are first probed with a health check. One that fails the probe is tried last for a while.
"""

import contextlib
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from plasmacloud.base.staggered_race import STAGGER_S, AllFailed, first_of
from plasmacloud.common.http_api.http_client import Url, fetch

PROBE_S: Final = 1.0
OPEN_S: Final = 10.0
"""How long an unresponsive server is not probed.

Up to 50 % of jitter is added, so that clients do not return together.
"""


class CircuitBreaker:
    """One client's view of which servers respond. ``now`` is a monotonic clock in seconds."""

    def __init__(
        self,
        servers: Sequence[Url],
        tls: ssl.SSLContext | None = None,
        now: Callable[[], float] = time.monotonic,
        *,
        open_s: float = OPEN_S,
    ) -> None:
        self._servers = list(dict.fromkeys(servers))
        self._tls = tls
        self._now = now
        self._open_s = open_s
        self._skipped_until_s: dict[Url, float] = {}

    async def in_order(self) -> list[Url]:
        """Return all servers, with unresponsive ones last. None is left out, because it may only be slow."""
        if candidates := self._sorted(self._servers)[:-1]:
            with contextlib.suppress(AllFailed):
                await self.first_alive(candidates, self._probe, stagger_s=PROBE_S)
        return self._sorted(self._servers)

    async def first_alive(
        self, servers: Sequence[Url], probe: Callable[[Url], Awaitable[object]], *, stagger_s: float = STAGGER_S
    ) -> Url:
        """Return the server that passes ``probe`` first, and skip those that it has overtaken. Raises `AllFailed`."""

        async def attempt(server: Url) -> Url:
            await probe(server)
            return server

        ordered = self._sorted(servers)
        try:
            winner = await first_of([partial(attempt, it) for it in ordered], lambda _: None, stagger_s=stagger_s)
        except AllFailed:
            self.skip(*ordered)
            raise
        self.skip(*ordered[: ordered.index(winner)])
        self._skipped_until_s.pop(winner, None)
        return winner

    def skip(self, *servers: Url) -> None:
        """Try these servers last for a while."""
        self._skipped_until_s |= dict.fromkeys(servers, self._now() + self._open_s * random.uniform(1, 1.5))

    async def _probe(self, server: Url) -> None:
        await fetch("GET", server.below("/livez"), timeout_s=PROBE_S, tls=self._tls)

    def _sorted(self, servers: Sequence[Url]) -> list[Url]:
        now_s = self._now()
        return sorted(servers, key=lambda server: max(self._skipped_until_s.get(server, now_s), now_s))
