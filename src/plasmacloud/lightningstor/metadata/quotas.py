"""Reserves space under the quotas of a bucket and its project, before an upload's data is stored.

An upload records its size in the store, and then reads the usage and the earlier reservations at that revision. The
transaction that commits the upload deletes its reservation, so every server counts each byte exactly once. The
reservations of a server that dies expire with their lease. A bucket's quota is checked again, exactly, at the commit.
"""

import asyncio
import contextlib
import math
import os
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple, cast

import msgspec

from plasmacloud.base.batcher import Batcher
from plasmacloud.client import Client, ClientError, KeyValue, Txn, delete, get, put
from plasmacloud.client.types import RangeResult
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.limits import check_quota, is_out_of_space
from plasmacloud.lightningstor.metadata.object_change import ObjectChange
from plasmacloud.lightningstor.records import Bucket, BucketUsage

MAX_BUCKETS: Final = 1000
_RESERVED: Final = records.PREFIX + b"reserved/"
_LIMIT_REFRESH_S: Final = 5.0
_RENEWAL_S: Final = 30.0
"""After this time, a server takes a new lease, and an upload that is still running moves its reservation there."""
_LEASE_S: Final = 150
_MOST_AT_ONCE: Final = 64


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """What an upload adds to its project and its bucket. ``ceiling_bytes`` is the bucket's quota, or 0."""

    bucket: str
    project_bytes: int
    bucket_bytes: int
    ceiling_bytes: int


class Credit(NamedTuple):
    """What an upload will free in its project and its bucket, and the number of ``versions`` that it adds."""

    project_bytes: int = 0
    bucket_bytes: int = 0
    versions: int = 0


class _Standing(NamedTuple):
    """The bytes that are stored or reserved ahead of an upload, and the versions that its bucket has."""

    project_bytes: int
    bucket: BucketUsage


class _Request(NamedTuple):
    key: bytes
    claim: Claim
    limit_bytes: int | None


@dataclass
class _Project:
    batcher: Batcher[_Request, _Standing]
    limit_bytes: int | None = None
    limit_read_s: float = -math.inf


class Reservation:
    """One upload's space. Its holder must call `settle` in the committing change, or else `release`."""

    def __init__(self, quotas: "Quotas", bucket: Bucket, limit_bytes: int | None, credit: Credit) -> None:
        self._quotas, self._bucket, self._limit_bytes, self._credit = quotas, bucket, limit_bytes, credit
        self._key = _RESERVED + f"{bucket.project}/{os.urandom(12).hex()}".encode()
        self._size_bytes, self._renew_s = -1, 0.0

    async def cover(self, size_bytes: int) -> None:
        """Make sure that this many bytes are reserved. Raises `S3Error` and `ClientError`."""
        grows = size_bytes > self._size_bytes
        if not grows and time.monotonic() < self._renew_s:
            return
        self._size_bytes, self._renew_s = max(size_bytes, self._size_bytes), time.monotonic() + _RENEWAL_S
        bucket, credit, limit_bytes = self._bucket, self._credit, self._limit_bytes
        growth = [max(0, self._size_bytes - freed) for freed in (credit.project_bytes, credit.bucket_bytes)]
        claim = Claim(bucket.name, growth[0], growth[1], bucket.quota_bytes)
        ahead = await self._quotas.submit(bucket.project, _Request(self._key, claim, limit_bytes))
        if not grows:
            return
        # Each part of an upload has the same credit, so the earlier parts must count even if this one claims nothing.
        if _exceeds(ahead.project_bytes - credit.project_bytes, size_bytes, limit_bytes):
            problem = f"the buckets of the project {bucket.project} have a quota of {limit_bytes} bytes"
            raise S3Error("QuotaExceeded", f"{problem} and already hold {ahead.project_bytes}")
        check_quota(bucket, ahead.bucket, BucketUsage(claim.bucket_bytes, credit.versions))

    def settle(self, change: ObjectChange) -> None:
        """End the reservation in the transaction that adds the upload to the bucket's usage."""
        change.ops.append(delete(self._key))

    async def release(self) -> None:
        """End the reservation of an upload that was not committed. If the store does not answer, it expires."""
        with contextlib.suppress(ClientError):
            await self._quotas.catalog.client.delete(self._key, timeout=1.0)


class Quotas:
    """One server's access to the quotas. ``main`` is the store that holds the limits of projects."""

    def __init__(self, main: Client, catalog: Catalog) -> None:
        self._main, self.catalog = main, catalog
        self._projects: dict[str, _Project] = {}
        self._lease, self._lease_until_s = 0, 0.0
        self._buckets: list[Bucket] = []
        self._buckets_stamp: tuple[int, int] | None = None  # their number, and the revision at which they were read

    async def limit_of(self, project: str) -> int | None:
        """Return a project's quota as it was up to a few seconds ago. During an outage, the last one applies."""
        if project == DEFAULT_PROJECT:
            return None
        state = self._project(project)
        if (now_s := time.monotonic()) - state.limit_read_s > _LIMIT_REFRESH_S:
            if math.isfinite(state.limit_read_s):  # Concurrent uploads may use an old limit, but never a missing one.
                state.limit_read_s = now_s
            with contextlib.suppress(ClientError, msgspec.MsgspecError):
                stored = (await self._main.get(LIMITS + project)).first
                limits = ProjectLimits() if stored is None else msgspec.json.decode(stored.value, type=ProjectLimits)
                state.limit_bytes = limits.bucket_bytes
            state.limit_read_s = time.monotonic()
        return state.limit_bytes

    async def admit_bucket(self, project: str) -> None:
        """Raise `S3Error` if a project with a quota has too many buckets, because empty ones cost it nothing."""
        if await self.limit_of(project) is None:
            return
        if sum(bucket.project == project for bucket in await self.catalog.buckets()) >= MAX_BUCKETS:
            raise S3Error("QuotaExceeded", f"the project {project} can have at most {MAX_BUCKETS} buckets")

    async def submit(self, project: str, request: _Request) -> _Standing:
        """Store a reservation together with those of concurrent uploads, and return what is ahead of it."""
        return await self._project(project).batcher.submit(request)

    def _project(self, name: str) -> _Project:
        if name not in self._projects:
            self._projects[name] = _Project(Batcher(lambda requests: self._reserve(name, requests), _MOST_AT_ONCE))
        return self._projects[name]

    async def _reserve(self, project: str, requests: list[_Request]) -> list[_Standing]:
        client, limit_bytes = self.catalog.client, requests[-1].limit_bytes
        known = self._buckets_stamp
        reads = [
            get(_RESERVED + f"{project}/".encode(), prefix=True),
            get(records.BUCKETS, prefix=True, count_only=True),
            get(records.BUCKETS, prefix=True, keys_only=True, min_mod_revision=known[1] + 1 if known else 0, limit=1),
        ]
        try:
            if time.monotonic() > self._lease_until_s:
                until_s = time.monotonic() + _RENEWAL_S
                self._lease, self._lease_until_s = (await client.lease_grant(_LEASE_S)).id, until_s
            puts = [put(each.key, records.pack(each.claim), lease=self._lease) for each in requests]
            done = await client.txn(Txn().then(*puts, *reads))
        except ClientError as error:
            self._lease_until_s = 0.0  # A restored store does not have the lease.
            if is_out_of_space(error):
                raise S3Error("InsufficientStorage", "the metadata store is full; delete objects") from None
            raise S3Error("ServiceUnavailable", f"metadata store error: {error}") from None
        reserved, counted, changed = cast(tuple[RangeResult, ...], done.responses[len(puts) :])
        revision, names = done.header.revision, {each.claim.bucket for each in requests}
        if any(each.limit_bytes is not None for each in requests):
            if known is None or known[0] != counted.count or changed.kvs:
                self._buckets, self._buckets_stamp = await self.catalog.buckets(), (counted.count, revision)
            names |= {bucket.name for bucket in self._buckets if bucket.project == project}
        usages = await asyncio.gather(*(self.catalog.usage(name, revision) for name in names))
        standings = _standings(reserved.kvs, dict(zip(names, usages, strict=True)), limit_bytes)
        return [standings[each.key] for each in requests]


async def usage_by_project(catalog: Catalog) -> Counter[str]:
    """Return the bytes in the buckets of each project."""
    projects, used = {bucket.name: bucket.project for bucket in await catalog.buckets()}, Counter[str]()
    async for record in catalog.client.scan(records.USAGE, prefix=True):
        if project := projects.get(record.key.removeprefix(records.USAGE).partition(b"/")[0].decode()):
            used[project] += records.decode_usage(record.value).size
    return used


def _standings(
    reservations: Iterable[KeyValue], usages: dict[str, BucketUsage], limit_bytes: int | None
) -> dict[bytes, _Standing]:
    """Replay the reservations in their order. One that does not fit is about to be refused, so it takes no space."""
    project_bytes, standings = sum(usage.size for usage in usages.values()), {}
    reserved_bytes = Counter[str]()
    for record in sorted(reservations, key=lambda record: (record.mod_revision, record.key)):
        claim = msgspec.msgpack.decode(record.value, type=Claim)
        usage = usages.get(claim.bucket, BucketUsage())
        bucket_bytes = usage.size + reserved_bytes[claim.bucket]
        standings[record.key] = _Standing(project_bytes, BucketUsage(bucket_bytes, usage.versions))
        if not (
            _exceeds(project_bytes, claim.project_bytes, limit_bytes)
            or _exceeds(bucket_bytes, claim.bucket_bytes, claim.ceiling_bytes or None)
        ):
            project_bytes += claim.project_bytes
            reserved_bytes[claim.bucket] += claim.bucket_bytes
    return standings


def _exceeds(used_bytes: int, growth_bytes: int, limit_bytes: int | None) -> bool:
    return limit_bytes is not None and growth_bytes > 0 and used_bytes + growth_bytes > limit_bytes
