"""Failback: the primary hands its role to the standby without losing a write.

The history is compared while clients still write. Writes are then paused by a key on this command's lease, so an
interrupted failback leaves the primary in service. One transaction ends the primary's term and names its successor,
which learns of that from its own forwarder, even if the command is gone by then.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.client import Client, Txn, missing, mod_revision, put
from plasmacloud.flaredb.errors import MetricsError, RegionUnavailable
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.operations import read_map
from plasmacloud.flaredb.records import PAUSED, RegionMap
from plasmacloud.flaredb.remote import MetricsRemote
from plasmacloud.flaredb.sites.comparison import Comparer, Comparison, comparable
from plasmacloud.flaredb.sites.destination import Destination
from plasmacloud.flaredb.sites.promotion import flush, poll, wait_for_stores
from plasmacloud.flaredb.sites.roles import Role, SiteRecord
from plasmacloud.flaredb.sites.state import Link, read_link

_LEASE_S: Final = 10
_STEP_S: Final = 60.0
_RECENT_MS: Final = 60_000
_UNCHANGED: Final = "this site is still the primary"


class Switchover:
    """The failback of one tenant to its identified ``destination``. ``wait_s`` limits the wait for the standby.

    ``stopped`` names the offline stores of which the operator knows that they do not run.
    """

    def __init__(
        self,
        client: Client,
        link: Link,
        destination: Destination,
        wait_s: float,
        progress: Callable[[str], None],
        stopped: Collection[str] = (),
    ) -> None:
        self._stopped = stopped
        self._client, self._link, self._destination = client, link, destination
        self._name, self._wait_s, self._progress = link.tenant.name, wait_s, progress

    async def run(self, local: MetricsRemote, selectors: list[list[LabelMatcher]], *, keep_extra: bool) -> None:
        """Hand over, or finish an interrupted handover. A `MetricsError` says which site is the primary."""
        if (other := self._destination.site) is None:
            raise MetricsError("a failback needs FlareDB as the destination, and a token that may read the tenant")
        if self._link.role is Role.FENCED:
            raise MetricsError(f"tenant {self._name} is fenced here", hint="run the failback at the promoted site")
        if self._link.role is Role.PRIMARY:
            await self._hand_over(local, selectors, other.identity, keep_extra=keep_extra)
        self._progress("waiting for the other site to take over")
        if not await self._destination_becomes(Role.PRIMARY):
            raise RegionUnavailable(
                "this site is the standby now, but the other site has not confirmed that it is the primary",
                hint="it takes over as soon as it reaches this site; if it is lost, promote this site again",
            )

    async def _hand_over(
        self, local: MetricsRemote, selectors: list[list[LabelMatcher]], successor: int, *, keep_extra: bool
    ) -> None:
        client, link, key = self._client, self._link, PAUSED + self._name
        if not link.site.term.epoch:
            raise MetricsError(f"tenant {self._name} was never promoted here", hint="run this at the promoted site")
        self._check_stores(await read_map(client))
        self._progress("waiting for the other site to catch up")
        if not await self._destination_becomes(Role.STANDBY):
            raise MetricsError(
                f"the destination is not a standby; {_UNCHANGED}",
                hint="run `plasma flaredb tenant replicate` there, with the URL of this site",
            )
        await self._flush(self._wait_s)
        now_ms, comparer = time.time_ns() // 1_000_000, Comparer(local, self._destination, self._progress)
        history = comparable(link.tenant, self._destination, selectors, now_ms, now_ms - _RECENT_MS)
        await comparer.run(history)
        await self._flush(self._wait_s)

        self._progress("pausing writes")
        async with client.lease(failure_timeout_s(_LEASE_S)) as lease:
            pause = await client.txn(Txn().when(missing(key)).then(put(key, lease=lease.id)))
            if not pause.succeeded:
                raise RegionUnavailable(f"another failback of tenant {self._name} is in progress")
            self._check_stores(await wait_for_stores(client, pause.header.revision, _UNCHANGED, _STEP_S))
            recent = replace(history, start=history.end + 1, end=time.time_ns() // 1_000_000)
            await self._flush(_STEP_S)
            result = await _within_pause(comparer.run(recent))
            self._check(result, keep_extra=keep_extra)
            if (await read_link(client, self._name)).state.refusals != link.state.refusals:
                raise MetricsError(
                    f"the other site has refused samples during the failback; {_UNCHANGED}",
                    hint=f"see: plasma flaredb tenant replication {self._name}",
                )
            site = SiteRecord(
                term=link.site.next_term(successor, time.time()),
                standby=link.tenant.identity,
                resend_from_ms=result.extra.first_ms,
            )
            if not (
                await client.txn(link.update(site=site).when(mod_revision(key) == pause.header.revision))
            ).succeeded:
                raise RegionUnavailable("the failback was not executed: the pause expired or the settings changed")

    def _check_stores(self, now: RegionMap) -> None:
        """Refuse while a store may be cut off from ChainFire: it would miss the pause, and keep accepting samples."""
        offline = (name for name, known in now.known.items() if known.id not in now.stores)
        if names := sorted(set(offline).difference(self._stopped)):
            options = " ".join(f"--stopped {name}" for name in names)
            raise MetricsError(
                f"metrics servers that may still accept samples are offline: {', '.join(names)}; {_UNCHANGED}",
                hint=f"reconnect them, or make sure that they do not run and pass {options}",
            )

    def _check(self, result: Comparison, *, keep_extra: bool) -> None:
        compare = f"`plasma flaredb tenant compare {self._name}` shows them"
        if lacking := result.missing.samples + result.different.samples:
            raise MetricsError(
                f"{lacking} samples are missing or different at the other site; {_UNCHANGED}",
                hint=f"{compare}; repeat `plasma flaredb tenant replicate` to send everything again",
            )
        if result.extra.samples and not keep_extra:
            raise MetricsError(
                f"{result.extra.samples} samples exist only at the other site; {_UNCHANGED}",
                hint=f"{compare}; delete them there, or copy them to this site with --keep-extra",
            )

    async def _flush(self, timeout_s: float) -> None:
        if not await flush(self._client, self._name, timeout_s):
            raise RegionUnavailable(
                f"the other site has not caught up within {timeout_s:g} s; {_UNCHANGED}",
                hint=f"see: plasma flaredb tenant replication {self._name}",
            )

    async def _destination_becomes(self, role: Role) -> bool:
        async def has_role() -> bool:
            with contextlib.suppress(RegionUnavailable):
                await self._destination.identify()
            other = self._destination.site
            return other is not None and other.role is role and other.record.term.epoch >= self._link.site.term.epoch

        return await poll(has_role, min(self._wait_s, _STEP_S))


async def _within_pause(comparison: Awaitable[Comparison]) -> Comparison:
    try:
        return await asyncio.wait_for(comparison, _STEP_S)
    except TimeoutError:
        raise RegionUnavailable(
            f"too much differs to compare it again while writes are paused; {_UNCHANGED}",
            hint="resolve what `plasma flaredb tenant compare` shows, or narrow the check with --match",
        ) from None
