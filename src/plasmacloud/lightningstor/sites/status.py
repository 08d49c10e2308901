"""The replication status of each bucket, and its summary for the whole cluster."""

import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, cast

import msgspec

from plasmacloud.base.units import format_duration
from plasmacloud.client import Client, KeyValue, Txn, get
from plasmacloud.client.types import RangeResult
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.records import Bucket, SiteRole, now_ms, outbox_key, refusal_key
from plasmacloud.lightningstor.sites.outbox import decode_pending

_LATE_S: Final = 300.0
_SAMPLED_ENTRIES: Final = 32
_SHOWN_PROBLEMS: Final = 10
_ROLE_PROBLEMS: Final = {
    SiteRole.RETURNING: "it is read-only, because the other site was promoted; it is sending its remaining changes",
    SiteRole.FOLLOWING: "it is read-only, because the other site was promoted; run `plasma s3 bucket switchover` there",
    SiteRole.DRAINING: "it is read-only during a failback; if that was interrupted, repeat it or promote the bucket",
    SiteRole.DRAINED: "it is read-only, and waits for the other site to take over",
}


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The leader's report on one bucket. ``unchecked`` says why it cannot list the destination."""

    behind_ms: int = 0
    scanning: bool = False
    problem: str = ""
    unchecked: str = ""
    deletions: int = 0


class Receipt(msgspec.Struct, frozen=True):
    """The last `SourceReport` to the bucket that was created at ``created_ms``, and the ``user`` who sent it.

    ``deleted_early`` says that data from before ``complete_ms`` may have been deleted before its new copy arrived.
    """

    created_ms: int
    complete_ms: int
    refused: int
    user: str = ""
    deleted_early: bool = False
    keeps_deleted: bool = False

    def describe(self) -> str:
        if not self.complete_ms:
            return "its source has not finished sending the existing objects"
        moment = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.complete_ms // 1000))
        refused = f", except for refused objects: {self.refused}" if self.refused else ""
        if self.deleted_early:
            refused += "; later deletions were applied early for space, so renamed or repacked data may be missing"
        return f"it has its source's changes up to {moment} ({format_duration(_age_s(self.complete_ms))} ago){refused}"


class Backlog(NamedTuple):
    """The numbers of queued and refused keys. No queued change is older than ``behind_ms``."""

    pending: int
    refused: int
    behind_ms: int
    progress: Progress


class BucketStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A bucket's replication. While it is ``scanning`` for missing objects, ``pending`` and the lag may still grow.

    While it is ``blocked``, nothing is sent, and the destination may have lost objects unnoticed.
    """

    bucket: str
    role: SiteRole
    destination: str | None
    pending: int
    refused: int
    behind_ms: int
    lag_s: float
    scanning: bool
    blocked: bool
    problem: str
    unchecked: str


class ReplicationSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The totals of all replicated buckets, with the problems of the first few by name."""

    buckets: int = 0
    pending: int = 0
    refused: int = 0
    behind_ms: int = 0
    failing: int = 0
    problems: dict[str, str] = {}

    @property
    def lag_s(self) -> float:
        return _age_s(self.behind_ms)

    def lines(self) -> list[str]:
        """Describe the summary. There are no lines if no bucket is replicated."""
        lag = f", lag {format_duration(self.lag_s)}" if self.pending else ""
        totals = f"replication: {self.pending} pending, {self.refused} refused{lag}"
        return [totals, *(f"s3://{name}: {text}" for name, text in self.problems.items())] if self.buckets else []


def is_replicated(bucket: Bucket) -> bool:
    return bucket.remote is not None or bucket.site.role is not SiteRole.PRIMARY


async def read_backlog(client: Client, bucket: str) -> Backlog:
    """Read the outbox itself as well as the leader's report, so that the lag also grows while no leader works."""
    reads = Txn().then(
        get(outbox_key(bucket), prefix=True, limit=_SAMPLED_ENTRIES),
        get(refusal_key(bucket), prefix=True, count_only=True),
        get(records.progress_key(bucket)),
    )
    entries, refusals, report = cast(tuple[RangeResult, ...], (await client.txn(reads)).responses)
    progress = Progress() if report.first is None else msgspec.json.decode(report.first.value, type=Progress)
    times = [now_ms(), progress.behind_ms, *(decode_pending(entry.value).changed_ms for entry in entries.kvs)]
    return Backlog(entries.count, refusals.count, min(filter(None, times)) if entries.count else 0, progress)


async def read_receipt(client: Client, bucket: Bucket) -> Receipt | None:
    """Return how current a bucket is as a replica, or None if no source has reported that."""
    record = (await client.get(records.receipt_key(bucket.name))).first
    if record is None:
        return None
    receipt = msgspec.json.decode(record.value, type=Receipt)
    if early := (await client.get(records.early_deletion_key(bucket.name))).first:
        receipt = msgspec.structs.replace(receipt, deleted_early=int(early.value) >= receipt.complete_ms)
    return receipt if receipt.created_ms == bucket.created_ms else None


async def record_early_deletion(client: Client, bucket: str, sent_ms: int) -> None:
    """Qualify a bucket's receipts until its source has caught up with ``sent_ms``. Call this before the deletion."""
    key, value = records.early_deletion_key(bucket), min(sent_ms, now_ms() + int(_LATE_S * 1000))
    if (last := (await client.get(key)).first) is None or int(last.value) < value:
        await client.put(key, str(value))


async def read_status(client: Client, bucket: Bucket) -> BucketStatus:
    pending, refused, behind_ms, progress = await read_backlog(client, bucket.name)
    remote, role = bucket.remote, bucket.site.role
    problem = (progress.problem if remote else "") or _ROLE_PROBLEMS.get(role, "")
    if remote is None and role is SiteRole.PROMOTED:
        problem = "it was promoted, and its changes are not replicated to any other site"
        behind_ms = behind_ms and bucket.site.promoted_ms
    if not problem and refused:
        problem = f"{refused} {'object is' if refused == 1 else 'objects are'} refused or in conflict"
        problem += f"; deletions that wait for earlier changes: {progress.deletions}" if progress.deletions else ""
    if not problem and _age_s(behind_ms) > _LATE_S:
        problem = f"the destination is more than {format_duration(_LATE_S)} behind"
    return BucketStatus(
        bucket=bucket.name,
        role=role,
        destination=None if remote is None else f"{remote.account.endpoint}/{remote.bucket}/{remote.prefix}",
        pending=pending,
        refused=refused,
        behind_ms=behind_ms,
        lag_s=_age_s(behind_ms),
        scanning=remote is not None and role is not SiteRole.STANDBY and (progress.scanning or not remote.seeded),
        blocked=remote is not None and bool(progress.problem),
        problem=problem,
        unchecked=progress.unchecked,
    )


def summarize(statuses: Sequence[BucketStatus]) -> ReplicationSummary:
    problems = [(each.bucket, each.problem) for each in statuses if each.problem]
    return ReplicationSummary(
        buckets=len(statuses),
        pending=sum(each.pending for each in statuses),
        refused=sum(each.refused for each in statuses),
        behind_ms=min((each.behind_ms for each in statuses if each.behind_ms), default=0),
        failing=len(problems),
        problems=dict(problems[:_SHOWN_PROBLEMS]),
    )


def summary_in(view: Mapping[str, KeyValue]) -> ReplicationSummary:
    """Return the summary from a view of `records.CLUSTER`."""
    record = view.get(records.REPLICATION)
    return ReplicationSummary() if record is None else msgspec.json.decode(record.value, type=ReplicationSummary)


def _age_s(since_ms: int) -> float:
    return max(0, now_ms() - since_ms) / 1000 if since_ms else 0.0
