"""Keeps the chunks that a backup shares with earlier ones locked in S3 for as long as the backup itself.

A bucket's default retention counts from each object's upload, so it would release a chunk that new backups still use.
Locks are extended a quarter of the period further than necessary, so that most backups extend only a few of them.
"""

import contextlib
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from plasmacloud.backup.chunks import references
from plasmacloud.backup.chunks.blobs import BucketBlobs
from plasmacloud.backup.chunks.chunk_set import ChunkSet, Masks
from plasmacloud.base.tasks import run_overlapped
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.common.s3_protocol.documents import document, fields

_STATE: Final = "locks.json"
_AT_ONCE: Final = 16


class _Extended(msgspec.Struct):
    """The chunks that are known to be locked at least ``until`` this time."""

    until: datetime
    masks: Masks = {}


async def extend_locks(s3: S3Client, root: S3Path, backup: str) -> None:
    """Extend the locks of a backup's shared chunks, if its manifest is locked. Raises `S3Failed`."""
    if (lock := await read_lock(s3, root.below(f"{backup}.backup"))) is None:
        return
    (mode, needed), blobs = lock, BucketBlobs(s3, root)
    state = _Extended((needed + (needed - datetime.now(UTC)) / 4 + timedelta(seconds=1)).replace(microsecond=0))
    with contextlib.suppress(msgspec.MsgspecError):
        if (
            needed
            <= (stored := msgspec.json.decode(await blobs.read(_STATE) or b"", type=_Extended)).until
            <= state.until
        ):
            state = stored
    used = await references.read_list(blobs, backup) or ChunkSet()
    shared = used - used.stored_by({backup})

    async def extend(chunk: str) -> None:
        current = await read_lock(s3, path := blobs.path(f"chunks/{chunk}"))
        if current is None or current[1] < state.until:
            retention = fields(Mode=current[0] if current else mode, RetainUntilDate=f"{state.until:%FT%TZ}")
            try:
                await s3.ask("PUT", path, document("Retention", retention), retention="")
            except S3Failed:  # Another VM that shares the chunk may just have locked it for longer.
                if (current := await read_lock(s3, path)) is None or current[1] < state.until:
                    raise

    if due := shared - ChunkSet.decode(state.masks):
        await run_overlapped(map(extend, due), _AT_ONCE)
        await blobs.write(_STATE, msgspec.json.encode(_Extended(state.until, shared.encode())))


async def read_lock(s3: S3Client, path: S3Path) -> tuple[str, datetime] | None:
    async with s3.open("HEAD", path) as answer:
        mode, until = (answer.headers.get(f"x-amz-object-lock-{name}") for name in ("mode", "retain-until-date"))
    return (mode, datetime.fromisoformat(until).astimezone(UTC)) if mode and until else None
