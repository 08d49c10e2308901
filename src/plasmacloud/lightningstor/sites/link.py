"""One bucket's connection to its destination: it follows the other site's role, backfills and sends."""

import asyncio
import secrets
import time
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Bucket, RemoteBucket, Site, SiteRole, now_ms
from plasmacloud.lightningstor.sites import roles
from plasmacloud.lightningstor.sites.backfill import Backfill
from plasmacloud.lightningstor.sites.destination import Destination
from plasmacloud.lightningstor.sites.drain import OutboxDrain
from plasmacloud.lightningstor.sites.outbox import count_pending, requeue_outdated
from plasmacloud.lightningstor.sites.roles import Mode, PeerState
from plasmacloud.lightningstor.sites.sender import ObjectSender, Route
from plasmacloud.lightningstor.sites.status import Progress, read_backlog

_FOREIGN_INTERVAL_S: Final = 60.0
_STATE_TIMEOUT_S: Final = 15.0

log = get_logger("s3")


class BucketLink:
    """Replicates a bucket for as long as its destination and role stay the same."""

    def __init__(
        self, catalog: Catalog, blobs: Blobs, keys: Keyring, bucket: Bucket, transfers: asyncio.Semaphore
    ) -> None:
        assert bucket.remote is not None
        self._catalog, self._client, self._bucket, self._remote = catalog, catalog.client, bucket, bucket.remote
        self._destination = Destination(S3Client(bucket.remote.account, attempts=1), bucket.remote)
        sender = ObjectSender(catalog, blobs, keys, self._destination)
        self._drain = OutboxDrain(catalog, bucket.name, sender, transfers)
        self._backfill = Backfill(self._client, bucket.name, self._destination, self._drain.note_unsent)
        self._peer: PeerState | None = None
        self._ask_at_s = 0.0
        self._problem: str | None = None
        self._turn: asyncio.Task[None] | None = None
        self._resumed = False
        if bucket.site.role is SiteRole.RETURNING:
            self._backfill.scan()  # The promoted site may never have received all existing objects.

    def serves(self, bucket: Bucket | None) -> bool:
        return bucket is not None and _configuration(bucket) == _configuration(self._bucket)

    async def step(self) -> None:
        """Publish the progress, and start a turn unless one is running. A slow destination delays no other bucket."""
        began_ms, backlog = now_ms(), await read_backlog(self._client, self._bucket.name)
        if not self._resumed:
            self._resumed, self._drain.behind_ms = True, backlog.behind_ms
            # A follower has finished its scan, whatever was last published. Another one would race with the
            # deletions that the promoted site is now sending, and could undo them.
            if backlog.progress.scanning and self._bucket.site.role is not SiteRole.FOLLOWING:
                self._backfill.scan()
        if self._turn is None or self._turn.done():
            if not backlog.pending:
                self._drain.behind_ms = began_ms
            self._turn = asyncio.create_task(self._take_turn())
        progress = Progress(
            behind_ms=self._drain.behind_ms if backlog.pending else 0,
            scanning=self._backfill.scanning,
            problem=backlog.progress.problem if self._problem is None else self._problem,
            unchecked=self._backfill.problem,
        )
        if progress != backlog.progress:
            await self._client.put(records.progress_key(self._bucket.name), msgspec.json.encode(progress))

    async def close(self) -> None:
        if self._turn is not None:
            self._turn.cancel()
            await asyncio.wait([self._turn], timeout=2.0)  # It aborts its multipart uploads.
            self._turn.cancel()
        await self._destination.s3.close()

    async def _take_turn(self) -> None:
        try:
            await self._replicate()
        except Exception as error:
            problem = str(error) or f"{self._remote.account.endpoint} does not answer"
            if problem != self._problem:
                is_bug = not isinstance(error, PlasmaError | OSError)
                log.error("replication failed; retrying", bucket=self._bucket.name, problem=problem, exc_info=is_bug)
            self._problem, self._ask_at_s = problem, 0.0
            self._backfill.check_soon()  # The destination may return empty.

    async def _replicate(self) -> None:
        bucket, remote, site = self._bucket, self._remote, self._bucket.site
        if self._peer is not None or site.role is not SiteRole.PRIMARY or time.monotonic() >= self._ask_at_s:
            async with asyncio.timeout(_STATE_TIMEOUT_S):
                self._peer = await self._destination.read_state()
            self._ask_at_s = time.monotonic() + _FOREIGN_INTERVAL_S
        peer = self._peer or PeerState(Site())
        if not remote.prefix and (next_site := roles.after_seeing(site, peer.site, secrets.token_hex(8))) != site:
            await self._update(remote, next_site)
            return
        if (mode := roles.sending_mode(site, peer)) is None:
            self._problem = roles.describe_blockage(site, peer.site)
            return
        if not remote.seeded:
            if site.role is not SiteRole.FOLLOWING:  # As with a scan, it could undo the promoted site's deletions.
                await self._backfill.seed()
            await self._update(seeded := replace(remote, seeded=True), site)
            self._bucket, self._remote = replace(bucket, remote=seeded), seeded
        if site.role is SiteRole.RETURNING:
            await requeue_outdated(self._client, bucket.name)
        if mode is not Mode.MERGE or self._backfill.scanning:
            await self._backfill.step(native=self._peer is not None, only_if_empty=not remote.guarded)
        await self._drain.run(Route(remote, site.id or str(bucket.created_ms), mode, self._peer))
        self._problem = ""
        if site.role is SiteRole.RETURNING and not self._backfill.scanning:
            await self._finish_return()

    async def _finish_return(self) -> None:
        """Start to accept the promoted site's data once it has every change that exists only here."""
        name = self._bucket.name
        if not await requeue_outdated(self._client, name) and not await count_pending(self._client, name):
            await self._update(self._remote, replace(self._bucket.site, role=SiteRole.FOLLOWING))

    async def _update(self, remote: RemoteBucket, site: Site) -> None:
        """Change the bucket's record, unless the operator has changed its replication meanwhile."""
        await self._catalog.update_bucket(
            self._bucket.name, lambda old: replace(old, remote=remote, site=site) if self.serves(old) else old
        )
        if site.role is not self._bucket.site.role:
            log.warning("bucket is changing its role", bucket=self._bucket.name, role=site.role.value)


def _configuration(bucket: Bucket) -> tuple[int, RemoteBucket | None, Site]:
    return bucket.created_ms, bucket.remote, bucket.site
