"""One bucket's connection to its destination: it follows the other site's role, backfills and sends."""

import asyncio
import contextlib
import secrets
import time
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.control.duties import repeat
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Bucket, RemoteBucket, Site, SiteRole, now_ms
from plasmacloud.lightningstor.sites import roles
from plasmacloud.lightningstor.sites.backfill import Backfill
from plasmacloud.lightningstor.sites.destination import DENIED, Destination
from plasmacloud.lightningstor.sites.outbox import count_pending, requeue_outdated
from plasmacloud.lightningstor.sites.roles import Mode, PeerState, SourceReport
from plasmacloud.lightningstor.sites.sender import ObjectSender, Route
from plasmacloud.lightningstor.sites.status import Backlog, Progress, read_backlog
from plasmacloud.lightningstor.sites.uploader import Uploader
from plasmacloud.lightningstor.sites.workers import OutboxWorkers

_FOREIGN_INTERVAL_S: Final = 60.0
_STATE_TIMEOUT_S: Final = 15.0
_REPORT_INTERVAL_S: Final = 5.0
_ABORT_TIMEOUT_S: Final = 2.0
_RESTORED: Final = (
    "it was restored from a backup, and sends nothing, because the destination may have newer objects; promote the "
    "destination and fail back, or copy what you need from it and repeat `plasma s3 bucket replicate`"
)

log = get_logger("s3")


class BucketLink:
    """Replicates a bucket for as long as its destination and role stay the same."""

    def __init__(
        self, catalog: Catalog, blobs: Blobs, keys: Keyring, bucket: Bucket, transfers: asyncio.Semaphore
    ) -> None:
        assert bucket.remote is not None
        self._catalog, self._client, self._bucket, self._remote = catalog, catalog.client, bucket, bucket.remote
        self._destination = Destination(S3Client(bucket.remote.account, attempts=1, at_most_once=True), bucket.remote)
        self._uploader = Uploader(self._client, bucket.name, self._destination, transfers)
        sender = ObjectSender(catalog, blobs, keys, self._destination, self._uploader)
        self._workers = OutboxWorkers(catalog, bucket.name, sender)
        self._backfill = Backfill(self._client, bucket.name, self._destination, self._workers.is_active)
        self._peer: PeerState | None = None
        self._ask_at_s = self._report_at_s = 0.0
        self._reported: SourceReport | None = None
        self._problem: str | None = None
        self._checking: asyncio.Task[None] | None = None
        self._sending: asyncio.Task[None] | None = None
        if bucket.site.role is SiteRole.RETURNING:
            self._backfill.scan()  # The promoted site may never have received all existing objects.

    def serves(self, bucket: Bucket | None) -> bool:
        return bucket is not None and _configuration(bucket) == _configuration(self._bucket)

    async def step(self) -> None:
        """Publish the progress, and check the destination in the background, so that it delays no other bucket."""
        backlog = await read_backlog(self._client, self._bucket.name)
        if self._sending is None:
            self._sending = asyncio.create_task(repeat("following the replication outbox", self._workers.run, 1.0))
            # A follower has finished its scan, whatever was last published. Another one would race with the
            # deletions that the promoted site is now sending, and could undo them.
            if backlog.progress.scanning and self._bucket.site.role is not SiteRole.FOLLOWING:
                self._backfill.scan()
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._check())
        progress = Progress(
            behind_ms=self._behind_ms(backlog),
            deletions=0 if self._workers.queue is None else self._workers.queue.deletions,
            scanning=self._backfill.scanning,
            problem=backlog.progress.problem if self._problem is None else self._problem,
            unchecked=self._backfill.problem,
        )
        if progress != backlog.progress:
            await self._client.put(records.progress_key(self._bucket.name), msgspec.json.encode(progress))

    async def close(self, *, abort_uploads: bool = False) -> None:
        """Stop sending. The next link resumes the unfinished uploads, unless they are aborted."""
        await cancel_all(*filter(None, (self._checking, self._sending)))
        if abort_uploads:
            with contextlib.suppress(PlasmaError, TimeoutError):  # The destination then has to expire them.
                await asyncio.wait_for(self._uploader.abort_all(), _ABORT_TIMEOUT_S)
                if self._reported is not None:
                    last = replace(self._reported, stopped=True)
                    await asyncio.wait_for(self._destination.report(last), _ABORT_TIMEOUT_S)
        await self._destination.s3.close()

    def has_destination_of(self, bucket: Bucket | None) -> bool:
        return bucket is not None and bucket.remote is not None and bucket.remote.address == self._remote.address

    def _behind_ms(self, backlog: Backlog) -> int:
        queue = self._workers.queue
        return queue.oldest_ms if backlog.pending and queue is not None and queue.oldest_ms else backlog.behind_ms

    async def _check(self) -> None:
        try:
            await self._replicate()
        except Exception as error:
            self._workers.pause()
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
            self._workers.pause()
            await self._update(remote, next_site)
            return
        if (mode := roles.sending_mode(site, peer)) is None:
            self._workers.pause()
            self._problem = roles.describe_blockage(site, peer.site)
            return
        if remote.restored and mode is not Mode.MERGE:
            self._workers.pause()
            self._problem = _RESTORED
            return
        if not remote.seeded:
            if site.role is not SiteRole.FOLLOWING:  # As with a scan, it could undo the promoted site's deletions.
                await self._backfill.seed()
            await self._update(seeded := replace(remote, seeded=True), site)
            self._bucket, self._remote = replace(bucket, remote=seeded), seeded
        if site.role is SiteRole.RETURNING:
            await requeue_outdated(self._client, bucket.name)
        self._workers.recent.clear()
        if mode is not Mode.MERGE or self._backfill.scanning:
            await self._backfill.step(native=self._peer is not None)
        self._workers.resume(route := Route(remote, site.id or str(bucket.created_ms), mode, self._peer))
        self._problem = ""
        if site.role is SiteRole.RETURNING and not self._backfill.scanning:
            await self._finish_return()
        if self._peer is not None and mode is not Mode.MERGE and not remote.prefix:
            await self._report(route, peer.site.promotion)

    async def _report(self, route: Route, promotion: str) -> None:
        """Tell the destination how current it is, if that is due."""
        if time.monotonic() < self._report_at_s:
            return
        began_ms, backlog = now_ms(), await read_backlog(self._client, self._bucket.name)
        queue = self._workers.queue
        is_age_known = not backlog.pending or (queue is not None and queue.oldest_ms and not self._workers.undated)
        if not is_age_known and not self._backfill.scanning:
            return  # The last report still holds.
        complete_ms = min(filter(None, (began_ms, backlog.behind_ms, self._behind_ms(backlog))))
        complete_ms = 0 if self._backfill.scanning else complete_ms
        report = SourceReport(route.mode, promotion, complete_ms, backlog.refused, keeps_deleted=not route.deletes)
        try:
            await self._destination.report(report)
            self._reported = report
        except S3Failed as error:  # The next check notices an outage.
            if error.code in DENIED and not self._report_at_s:
                log.warning("the destination refuses replication reports", bucket=self._bucket.name, error=str(error))
        self._report_at_s = time.monotonic() + _REPORT_INTERVAL_S

    async def _finish_return(self) -> None:
        """Start to accept the promoted site's data once it has every change that exists only here."""
        name = self._bucket.name
        if not await requeue_outdated(self._client, name) and not await count_pending(self._client, name):
            following = replace(self._bucket.site, role=SiteRole.FOLLOWING)
            await self._update(replace(self._remote, restored=False), following)

    async def _update(self, remote: RemoteBucket, site: Site) -> None:
        """Change the bucket's record, unless the operator has changed its replication meanwhile."""
        if site.role is not self._bucket.site.role:  # The last report describes the previous role.
            await self._client.delete(records.receipt_key(self._bucket.name))
        await self._catalog.update_bucket(
            self._bucket.name, lambda old: replace(old, remote=remote, site=site) if self.serves(old) else old
        )
        if site.role is not self._bucket.site.role:
            log.warning("bucket is changing its role", bucket=self._bucket.name, role=site.role.value)


def _configuration(bucket: Bucket) -> tuple[int, RemoteBucket | None, Site]:
    return bucket.created_ms, bucket.remote, bucket.site
