"""Keeps the guests that boot in a silent cluster off all networks outside it.

A restored cluster may be a rehearsal beside the original, whose addresses and credentials its guests have. Built-in
networks end at the cluster's own hosts, so they stay connected. A guest that was already running is left alone, because
only the store was restored.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from plasmacloud.client import Client, ClientError
from plasmacloud.control.silence import is_silent
from plasmacloud.vmc.model.network_names import nics_of, uses_switch
from plasmacloud.vmc.model.records import VmSpec

_POLL_S: Final = 2.0


def outside_nics(spec: VmSpec) -> tuple[str, ...]:
    """Return the names of the NICs that can reach other machines than the cluster's guests."""
    return tuple(nic.name for nic in nics_of(spec) if not uses_switch(nic))


class Silence:
    """What this host knows about the cluster's silence. It lasts until the store has said otherwise."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.lasts = True

    async def check(self) -> bool:
        """Ask the store. Raises `ClientError`."""
        self.lasts = await is_silent(self._client)
        return self.lasts

    async def follow(self, matters: Callable[[], bool]) -> None:
        """Keep `lasts` up to date while a guest is disconnected, until cancelled."""
        while True:
            if matters():
                with contextlib.suppress(ClientError):
                    await self.check()
            await asyncio.sleep(_POLL_S)
