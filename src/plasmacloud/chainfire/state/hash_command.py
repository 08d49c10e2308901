"""The command that makes all members hash their state at the same log position, for the corruption check.

Comparing at a revision would not work: a member that has lost or repeated a change numbers its revisions differently,
and one that has not reached the revision cannot answer. At the same log command the states must be equal, regardless of
compactions, restarts and installed snapshots.

The command immediately computes a *summary* from counters and a checksum that cover every change ever executed. If the
command asks for it, all *records* are hashed too, later and in slices (`mvcc.hashing`), which detects data that was
damaged after it was written.

Both digests cover the logical content and not its storage format, so members of different releases agree.
"""

import hashlib
import struct
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from plasmacloud.chainfire.mvcc.hashing import StateHash

if TYPE_CHECKING:
    from plasmacloud.chainfire.mvcc.store import MvccStore

_BODY = struct.Struct("<QI?")
_COUNTS = struct.Struct("<qqQQQ")
_SESSION = struct.Struct("<QQQ")


class HashId(NamedTuple):
    """The ID of a hash command: the proposing leader's term and its sequence number in that term."""

    term: int
    number: int


class StateDigest(NamedTuple):
    """The result of a hash command. ``records`` is a full hash to compute or close, or None if not requested."""

    place: HashId
    entry_index: int
    summary: bytes
    records: StateHash | None


def discard_digest(noted: StateDigest) -> None:
    """Discard the result of a hash command, on a member that does not compare states."""
    if noted.records is not None:
        noted.records.close()


def encode_hash_command(place: HashId, *, records: bool) -> bytes:
    return _BODY.pack(*place, records)


def execute_hash_command(
    body: bytes, index: int, store: "MvccStore", sessions: Mapping[int, tuple[int, int]], users_revision: int
) -> StateDigest | None:
    """Execute the hash command of entry ``index``. Return None if this release does not understand its body."""
    if len(body) != _BODY.size:
        return None
    term, number, records = _BODY.unpack(body)
    digest = hashlib.blake2b(digest_size=16)
    counts = store.revision, store.compact_revision, store.change_crc, len(store.leases), users_revision
    digest.update(_COUNTS.pack(*counts))
    for origin, (incarnation, last_seq) in sorted(sessions.items()):
        digest.update(_SESSION.pack(origin, incarnation, last_seq))
    return StateDigest(HashId(term, number), index, digest.digest(), StateHash(store) if records else None)
