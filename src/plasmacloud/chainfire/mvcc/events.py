"""Encoding of changes as etcd watch events.

Records are spliced into events unchanged, as they are into read replies (`encoding`).
"""

from typing import NamedTuple

from plasmacloud.chainfire.mvcc.encoding import kvs_prefix, read_varint, varint
from plasmacloud.chainfire.mvcc.records import is_tombstone

_EVENTS_TAG = b"\x5a"  # field 11: WatchResponse.events
_DELETE = b"\x08\x01"  # Event.type
_PREV_KV_TAG = b"\x1a"  # Event.prev_kv


class Selection(NamedTuple):
    """The keys and event types of a watch. ``end`` is None for a single key and b"" for all keys from ``key`` on."""

    key: bytes
    end: bytes | None = None
    puts: bool = True
    deletes: bool = True
    prev_kv: bool = False

    def has_key(self, key: bytes) -> bool:
        """Return whether the key is watched."""
        end = self.end
        return key == self.key if end is None else key >= self.key and (not end or key < end)

    def has_kind(self, identity: bytes) -> bool:
        """Return whether the event type (put or delete) of the record with this ID is watched."""
        return self.deletes if is_tombstone(identity) else self.puts


def key_of(record: bytes) -> bytes:
    size = record[1]
    if size < 128:
        return record[2 : 2 + size]
    size, at = read_varint(record, 1)
    return record[at : at + size]


def creates(record: bytes) -> bool:
    """Return whether the put in this record created its key."""
    size, at = read_varint(record, 1)
    create_revision, at = read_varint(record, at + size + 1)
    mod_revision, at = read_varint(record, at + 1)
    return create_revision == mod_revision


def encode_event(identity: bytes, record: bytes, previous: bytes | None = None) -> bytes:
    """Encode one change as an element of ``WatchResponse.events``."""
    pieces = [kvs_prefix(len(record)), record]  # Event.kv has the same number as RangeResponse.kvs
    if is_tombstone(identity):
        pieces.insert(0, _DELETE)
    if previous is not None:
        pieces += (_PREV_KV_TAG, varint(len(previous)), previous)
    body = b"".join(pieces)
    return b"".join((_EVENTS_TAG, varint(len(body)), body))
