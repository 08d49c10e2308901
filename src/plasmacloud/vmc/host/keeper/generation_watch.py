"""Finds the guests whose VM has begun a later generation, without relying on the agent.

A host whose agent is silent keeps its lease, but its VMs are restarted elsewhere. The fence stops only a guest that
uses its disk, so an idle one would stay on the network beside its successor. The watch runs in the lease holder's
thread, and exchanges immutable values with the keeper's loop.
"""

import asyncio
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.vmc.model.grants import Instance
from plasmacloud.vmc.model.records import OWNERS, Owner

_PAUSE_S: Final = 0.2
_IDLE_S: Final = 1.0

log = get_logger("keeper")


class GenerationWatch:
    """The keeper sets ``guests``, and kills those that appear in ``superseded``."""

    def __init__(self) -> None:
        self.guests: tuple[Instance, ...] = ()
        self.superseded: frozenset[Instance] = frozenset()

    async def run(self, client: Client) -> None:
        """Follow the owner records whenever the host has guests, until cancelled."""
        while True:
            try:
                if self.guests:
                    await self._follow(client)
            except ClientError as error:
                log.debug("cannot read the owners of the guests; retrying", problem=str(error))
            except Exception:
                log.error("internal error while following the owners of the guests", exc_info=True)
            await asyncio.sleep(until_tick_s(_IDLE_S))

    async def _follow(self, client: Client) -> None:
        async with client.mirror([OWNERS]) as mirror:
            while guests := self.guests:
                revision = mirror.revision
                self.superseded = self.superseded.intersection(guests)
                for guest in set(guests) - self.superseded:
                    key = OWNERS + guest.vm
                    # The mirror may predate a restore of the store, so a linearizable read has the last word.
                    if supersedes(mirror.current.get(key), guest) and supersedes((await client.get(key)).first, guest):
                        self.superseded |= {guest}
                await asyncio.sleep(_PAUSE_S)
                await mirror.changed(revision, _IDLE_S)
        self.superseded = frozenset()


def supersedes(stored: KeyValue | None, guest: Instance) -> bool:
    """Return whether an owner record proves that a guest is outdated. A missing or damaged one proves nothing."""
    owner = decode_or_none(stored, Owner)
    return owner is not None and owner.uuid == guest.uuid and owner.generation > guest.generation
