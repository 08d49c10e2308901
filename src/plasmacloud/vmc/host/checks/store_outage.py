"""Tells the controller when the store last had no quorum for longer than a leader election explains."""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Final

from plasmacloud.client import Client, KeyValue
from plasmacloud.client.leases import boottime_s
from plasmacloud.vmc.host.protocol import View
from plasmacloud.vmc.model.records import ALIVE

_POLL_S: Final = 1.0
_OUTAGE_POLLS: Final = 3


def was_isolated(host: str, leases: Sequence[KeyValue], revision: int) -> bool:
    """Return whether the store kept working while a host, which had last seen ``revision``, could not reach it.

    After a quorum loss, all earlier leases expire together. If this host's has expired and another's has not, that
    other host went on renewing its lease.
    """
    has_expired = any(kv.key == (ALIVE + host).encode() and kv.create_revision > revision for kv in leases)
    return has_expired and any(kv.mod_revision <= revision for kv in leases)


class StoreOutages:
    """Counts the polls without a lease. A starved host loses its lease too, but regains it at once.

    ``revision`` returns a recent revision of the store.
    """

    def __init__(self, client: Client, host: str, view: Callable[[], View], revision: Callable[[], int]) -> None:
        self._client = client
        self._host = host
        self._view = view
        self._revision = revision
        self._revision_before = 0
        self._polls = 0
        self._last_s = -math.inf

    def since_s(self) -> float:
        """Return how long ago an outage was last observed, or infinity."""
        return boottime_s() - self._last_s

    async def run(self) -> None:
        """Observe until cancelled. Raises `ClientError`, and continues where it was when it is called again."""
        while True:
            if self._view().lease_lost:
                self._polls += 1
                if self._polls >= _OUTAGE_POLLS:
                    self._last_s = boottime_s()
            else:
                if self._polls >= _OUTAGE_POLLS:
                    leases = (await self._client.get(ALIVE, prefix=True, timeout=_POLL_S)).kvs
                    if was_isolated(self._host, leases, self._revision_before):
                        self._last_s = -math.inf
                self._polls, self._revision_before = 0, self._revision()
            await asyncio.sleep(_POLL_S)
