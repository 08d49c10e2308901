"""The check of each API write against its tenant's role."""

import contextlib
import re
from collections.abc import AsyncIterator
from typing import Final

from msgspec.structs import replace

from plasmacloud.flaredb.errors import BadData, RegionUnavailable, SenderFenced
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.sites.roles import TERM_HEADER, Term
from plasmacloud.flaredb.sites.state import read_link

_MAX_SEEN_EPOCH: Final = 10**15
"""No sender can push the next epoch beyond what the header can carry."""


class WriteGate:
    """The gate of one store."""

    def __init__(self, router: RegionRouter) -> None:
        self._router = router
        self._in_progress: list[int] = []

    @property
    def revision(self) -> int:
        """The revision of the site records that all of this store's current and future writes respect."""
        return min([self._router.links.map.site_revision, *self._in_progress])

    @contextlib.asynccontextmanager
    async def admit(self, name: str, term_header: str | None) -> AsyncIterator[None]:
        """Enclose a write, or raise `MetricsError`. Only forwarded writes have a term."""
        now = self._router.links.map
        self._in_progress.append(now.site_revision)
        try:
            if term_header is not None:
                await self._check_sender(name, term_header)
            elif name in now.paused:
                raise RegionUnavailable(f"writes to tenant {name} are paused for a failback; try again")
            elif name in now.sites and not now.sites[name].accepts_clients(self._router.tenant(name).identity):
                raise RegionUnavailable(f"tenant {name} has another primary site: write there, or promote this one")
            yield
        finally:
            self._in_progress.remove(now.site_revision)

    async def _check_sender(self, name: str, term_header: str) -> None:
        if (parsed := re.fullmatch(r"([0-9]{1,18})/([0-9]{1,18})", term_header)) is None:
            raise BadData(f"the header {TERM_HEADER} must have the form EPOCH/IDENTITY")
        # The cached map will not do: a store that is cut off from ChainFire may have missed the promotion.
        sender, link = Term(int(parsed[1]), int(parsed[2])), await read_link(self._router.client, name)
        if not link.site.term.admits(sender):
            raise SenderFenced(f"tenant {name} accepts samples only from the primary of epoch {link.site.term.epoch}")
        if max(link.site.term.epoch, link.site.seen_epoch) < sender.epoch <= _MAX_SEEN_EPOCH:
            update = link.update(site=replace(link.site, seen_epoch=sender.epoch))
            if not (await self._router.client.txn(update)).succeeded:
                await self._check_sender(name, term_header)
