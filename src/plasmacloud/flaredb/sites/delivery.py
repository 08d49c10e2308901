"""The sending of samples in an order that the destination accepts, and the handling of refused requests.

Prometheus refuses a sample that is not newer than its series, or an hour older than the newest sample of any series.
It then discards the whole request. A repeated or corrected sample must therefore not take its neighbours with it.
"""

import asyncio
from typing import Final

import numpy as np
from msgspec.structs import replace

from plasmacloud.base.tasks import run_all
from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.labels import describe
from plasmacloud.flaredb.remote import split_into_requests
from plasmacloud.flaredb.sites.destination import Destination
from plasmacloud.flaredb.sites.roles import Term
from plasmacloud.flaredb.sites.sample_sets import WINDOW_MS, key_at, match, take, time_windows
from plasmacloud.flaredb.sites.state import Refusal, Sentinel
from plasmacloud.flaredb.storage.samples import SeriesSet, rows_of

_CONNECTIONS: Final = 8
_SAMPLES_PER_CONNECTION: Final = 2000
_SPLITS: Final = 32
"""How often refused requests may be halved without any success. This bounds the cost when everything is refused."""


class Delivery:
    """The requests of one forwarding step. ``accepted`` is the newest sample that the destination has taken."""

    def __init__(self, destination: Destination, term: Term) -> None:
        self.refusals: list[Refusal] = []
        self.accepted: Sentinel | None = None
        self.newest_ms = -1
        self._destination = destination
        self._term = term

    async def send(self, samples: SeriesSet) -> None:
        """Send samples window by window. Each series stays on one connection, so that it arrives in order."""
        if not len(samples.times):
            return
        self.newest_ms = max(self.newest_ms, int(samples.times.max()))
        for window in [samples] if self._destination.site else await asyncio.to_thread(list, time_windows(samples)):
            count = min(_CONNECTIONS, 1 + len(window.times) // _SAMPLES_PER_CONNECTION)
            size = -(-len(window.keys) // count)
            shards = [window.rows(first, first + size) for first in range(0, len(window.keys), size)]
            await run_all(*(self._send_shard(shard) for shard in shards))

    async def _send_shard(self, shard: SeriesSet) -> None:
        for request in split_into_requests(shard):
            if (refusal := await self._attempt(request)) is None:
                continue
            if self._destination.is_prometheus:
                await self._send_missing(take(request, np.arange(len(request.times))), refusal)
            else:
                self.refusals.append(refusal)

    async def _attempt(self, request: SeriesSet) -> Refusal | None:
        if (refusal := await self._destination.send(request, self._term)) is None:
            self._note_accepted(request)
        return refusal

    def _note_accepted(self, samples: SeriesSet) -> None:
        if len(samples.times) and (self.accepted is None or samples.times.max() > self.accepted.at_ms):
            self.accepted = Sentinel(key_at(samples, int(samples.times.argmax())), int(samples.times.max()))

    async def _send_missing(self, request: SeriesSet, refusal: Refusal) -> None:
        """Leave out what Prometheus already has, and send the samples that are in order apart from the others."""
        try:
            stored = await self._destination.read_series(request.keys, refusal.first_ms, refusal.last_ms + WINDOW_MS)
        except TooManySamples:
            await self._bisect(request, _SPLITS)
            return
        ours, newest = self._destination.as_read(request), {key: times[-1] for key, times, _ in stored.each()}
        matching = match(ours, stored)
        self._note_accepted(take(request, ~matching.missing))
        in_order = request.times > np.array([newest.get(key, -1) for key in ours.keys])[rows_of(request.offsets)]
        await self._bisect(take(request, matching.different), 0)
        await self._bisect(take(request, matching.missing & ~in_order), 0)
        await self._bisect(take(request, in_order), _SPLITS)

    async def _bisect(self, request: SeriesSet, max_splits: int) -> None:
        pending, splits = [request] if request.keys else [], 0
        while pending:
            part = pending.pop()
            if (refusal := await self._attempt(part)) is None:
                splits = 0
            elif len(part.times) > 1 and splits < max_splits:
                older, newer = np.array_split(np.argsort(part.times, kind="stable"), 2)
                pending += take(part, np.sort(newer)), take(part, np.sort(older))
                splits += 1
            else:
                self.refusals.append(
                    replace(refusal, reason=f"{refusal.reason}; for example {describe(part.keys[0])[:200]}")
                )
