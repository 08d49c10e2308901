"""Hands a promoted bucket back to the first site.

The sites are compared while clients still write. That suffices, because the first site is read-only and every later
change passes through the outbox. Writes are therefore paused only while the last changes are sent.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.records import Bucket, SiteRole, refusal_key
from plasmacloud.lightningstor.sites import roles
from plasmacloud.lightningstor.sites.administration import destination_of
from plasmacloud.lightningstor.sites.comparison import Outcome, compare
from plasmacloud.lightningstor.sites.destination import Destination
from plasmacloud.lightningstor.sites.outbox import CONFLICT, Cause, decode_refusal
from plasmacloud.lightningstor.sites.roles import PeerState
from plasmacloud.lightningstor.sites.status import read_status

_POLL_S: Final = 0.2
_CAUGHT_UP_S: Final = 10.0
_LONGEST_PAUSE_S: Final = 60.0


class Switchover:
    """One attempt to fail back, which may be repeated after an interruption at any step. Raises `PlasmaError`."""

    def __init__(
        self, catalog: Catalog, bucket: Bucket, progress: Callable[[str], None], *, within_s: float, force: bool
    ) -> None:
        if bucket.site.role not in roles.IN_CHARGE and not bucket.site.successor:
            raise ConfigError(f"s3://{bucket.name} is not promoted here", hint="run failback at the promoted site")
        self._catalog, self._name, self._progress, self._force = catalog, bucket.name, progress, force
        self._site, self._remote = bucket.site, destination_of(bucket)
        self._deadline_s = time.monotonic() + within_s
        self.warnings: list[str] = []

    async def run(self) -> None:
        async with S3Client(self._remote.account, attempts=3, timeout_s=15) as s3:
            destination = Destination(s3, self._remote)
            if self._site.role in roles.IN_CHARGE:
                await self._set_role(SiteRole.PROMOTED)
                successor = await self._wait_for_follower(destination)
                await self._synchronize()
                await self._hand_over(destination, successor)
        deadline_s = time.monotonic() + _LONGEST_PAUSE_S
        while (role := (await self._catalog.bucket(self._name)).site.role) is not SiteRole.STANDBY:
            if role is not SiteRole.DRAINED or time.monotonic() > deadline_s:
                raise PlasmaError(
                    f"s3://{self._name} is {role} here, and the other site has not confirmed that it took over",
                    hint="it takes over when it reaches this site; to write here instead, promote this site again",
                )
            await asyncio.sleep(_POLL_S)

    async def _wait_for_follower(self, destination: Destination) -> str:
        """Wait until the other site has sent its remaining changes, and return its ID."""
        while roles.sending_mode(self._site, peer := await self._read_peer(destination)) is not roles.Mode.FAILBACK:
            await self._pause(roles.describe_blockage(self._site, peer.site), self._deadline_s)
        return peer.site.id

    async def _read_peer(self, destination: Destination) -> PeerState:
        if self._remote.prefix or (peer := await destination.read_state()) is None:
            raise ConfigError("failback needs a whole bucket of LightningStor at the other site")
        if not peer.replicates:
            raise ConfigError(
                "the other site does not replicate to this site",
                hint=f"run there: plasma s3 bucket replicate {self._remote.bucket} s3://{self._name} "
                "--deletes --s3-credentials FILE",
            )
        return peer

    async def _synchronize(self) -> None:
        await self._wait_for_outbox(_CAUGHT_UP_S, self._deadline_s)
        result = await compare(self._catalog, self._name, self._remote, self._progress, repair=Cause.BACKFILL)
        if extra := result.counts[Outcome.EXTRA]:
            self.warnings.append(f"objects that exist only at the other site were kept: {extra}")
        await self._wait_for_outbox(_CAUGHT_UP_S, self._deadline_s)
        if not self._force:
            await self._check_refusals()

    async def _hand_over(self, destination: Destination, successor: str) -> None:
        try:
            await self._set_role(SiteRole.DRAINING)
            await self._wait_for_outbox(0.0, time.monotonic() + _LONGEST_PAUSE_S)
            await self._check_refusals()
            peer = (await self._read_peer(destination)).site
            if (peer.role, peer.id) != (SiteRole.FOLLOWING, successor):
                raise PlasmaError("the other site changed during the failback, which was cancelled", hint="try again")
            await self._set_role(SiteRole.DRAINED, successor)
        except BaseException:
            with contextlib.suppress(PlasmaError):  # The status reports a bucket that stays read-only.
                await self._catalog.update_bucket(self._name, _with_writes_resumed)
            raise

    async def _wait_for_outbox(self, lag_s: float, deadline_s: float) -> None:
        while True:
            status = await read_status(self._catalog.client, await self._catalog.bucket(self._name))
            if not status.scanning and (not status.pending or status.lag_s < lag_s):
                return
            problem = f" ({status.problem})" if status.problem and status.role is SiteRole.PROMOTED else ""
            await self._pause(f"{status.pending} objects are waiting to be sent{problem}", deadline_s)

    async def _check_refusals(self) -> None:
        count = 0
        async for _, value in scan_slowly(self._catalog.client, refusal_key(self._name)):
            count += decode_refusal(value).code != CONFLICT
        if count and not self._force:
            raise PlasmaError(
                f"s3://{self._name} stays promoted, because {count} of its objects could not be replicated",
                hint=f"see `plasma s3 bucket replication {self._name}`; --force leaves SSE-C objects where they are",
            )
        if count:
            self.warnings.append(f"objects that were not replicated: {count}")

    async def _pause(self, reason: str, deadline_s: float) -> None:
        if time.monotonic() > deadline_s:
            raise PlasmaError(
                f"the failback timed out, and s3://{self._name} stays promoted: {reason}",
                hint="see `plasma s3 bucket replication` at both sites, then try again",
            )
        self._progress(reason)
        await asyncio.sleep(_POLL_S)

    async def _set_role(self, role: SiteRole, successor: str = "") -> None:
        site = replace(self._site, role=role, successor=successor, attempt=secrets.token_hex(4))

        def update(bucket: Bucket) -> Bucket:
            if bucket.site != self._site:
                raise PlasmaError(f"another command changed the role of s3://{self._name} during the failback")
            return replace(bucket, site=site)

        await self._catalog.update_bucket(self._name, update)
        self._site = site


def _with_writes_resumed(bucket: Bucket) -> Bucket:
    if bucket.site.role is not SiteRole.DRAINING:
        return bucket
    return replace(bucket, site=replace(bucket.site, role=SiteRole.PROMOTED))
