"""The command by which all members note their state at one place of the log, so that it can be compared.

Revisions would not do: a member that has lost or repeated a change counts other revisions than the rest, and one that
is asked for a revision which it does not have yet can only say so. At the same command of the log the states are the
same, or something is wrong, whatever has been compacted, restarted or installed in between.

What is noted at once is a *summary*: numbers in which every change that was ever executed has left its trace. If the
command asks for it, the *records* are read too, later and in slices (`mvcc.hashing`): that finds what was right once
and is not any more.

Both are made of what members store and not of how a program writes it down, so that members of two releases agree.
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


class Place(NamedTuple):
    """Which command it was: the leader of ``term`` that asked for it has numbered them."""

    term: int
    number: int


class NotedState(NamedTuple):
    """What a member has to compare. ``records`` is to be computed, or closed; None: they were not asked for."""

    place: Place
    entry_index: int
    summary: bytes
    records: StateHash | None


def forget_note(noted: NotedState) -> None:
    """For who does not compare anything."""
    if noted.records is not None:
        noted.records.close()


def encode_note(place: Place, *, records: bool) -> bytes:
    """The body of a NOTE_STATE command."""
    return _BODY.pack(*place, records)


def note_state(
    body: bytes, index: int, store: "MvccStore", sessions: Mapping[int, tuple[int, int]], users_revision: int
) -> NotedState | None:
    """Execute the command, in the entry ``index``. None: it is none that this program understands."""
    if len(body) != _BODY.size:
        return None
    term, number, records = _BODY.unpack(body)
    digest = hashlib.blake2b(digest_size=16)
    counts = store.revision, store.compact_revision, store.change_crc, len(store.leases), users_revision
    digest.update(_COUNTS.pack(*counts))
    for origin, (incarnation, last_seq) in sorted(sessions.items()):
        digest.update(_SESSION.pack(origin, incarnation, last_seq))
    return NotedState(Place(term, number), index, digest.digest(), StateHash(store) if records else None)
