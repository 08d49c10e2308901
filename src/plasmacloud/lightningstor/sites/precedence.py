"""Decides whether a replicated change may replace the object at its destination. This module is pure."""

from collections.abc import Mapping
from typing import Final, NamedTuple, Self

import msgspec

from plasmacloud.lightningstor.records import STORAGE_CLASS, Version
from plasmacloud.lightningstor.sites.roles import Mode

REQUEST_HEADER: Final = "x-plasma-replication"
"""The request header that holds a `ReplicatedWrite` as JSON."""
MARK: Final = "x-plasma-replica"
"""The entry of `Version.headers` that holds the `ReplicaMark` of an object that replication wrote."""
FOREIGN_MARK: Final = "x-amz-meta-plasma-replica"
"""The same as user metadata, for other S3 services."""
FENCED: Final = "ReplicationFenced"
NEWER: Final = "NewerAtDestination"
STALE_TOKEN: Final = "StaleFencingToken"
_CLOCK_SKEW_MS: Final = 60_000


class ReplicaMark(NamedTuple):
    """The bucket that sent a replica, and the time and ETag with which a client originally wrote the object."""

    source: str
    written_ms: int
    etag: str

    def __str__(self) -> str:
        return f"{self.source}.{self.written_ms}.{self.etag}"

    @classmethod
    def read(cls, headers: Mapping[str, str], modified_ms: int, etag: str, name: str = MARK) -> Self:
        """Return an object's mark. ``source`` is empty if a client wrote the object."""
        try:
            source, written, original_etag = headers.get(name, "").split(".")
            return cls(source, int(written), original_etag)
        except ValueError:
            return cls("", modified_ms, etag)


class ReplicatedWrite(msgspec.Struct, frozen=True):
    """The origin of a replicated change. A ``backfill`` is an existing object, not a change that a client made.

    ``token`` is the sender's `FencingToken`. ``deletions_wait`` says that space will be freed after this change.
    ``early_ms`` is the time at which a deletion was sent ahead of earlier uploads.
    """

    mode: Mode
    promotion: str
    mark: ReplicaMark
    changed_ms: int
    backfill: bool = False
    overwrite: bool = False
    token: str = ""
    deletions_wait: bool = False
    early_ms: int = 0


def mark_of(version: Version) -> ReplicaMark:
    return ReplicaMark.read(version.headers, version.modified_ms, version.etag)


def portable_headers(version: Version) -> dict[str, str]:
    """Return the metadata that a copy or replica of a version gets."""
    return {name: value for name, value in version.headers.items() if name not in (STORAGE_CLASS, MARK, FOREIGN_MARK)}


def is_outdated(write: ReplicatedWrite, existing: ReplicaMark) -> bool:
    """Return whether the destination's object is newer than the change.

    Fencing keeps the changes of one source in order, whatever its servers' clocks say. Only a change that is far older
    than that source's own replica shows that the source has gone back in time.
    """
    is_in_order = existing.source == write.mark.source and not write.backfill
    return not write.overwrite and existing.written_ms > write.changed_ms + (_CLOCK_SKEW_MS if is_in_order else 0)
