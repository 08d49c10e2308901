"""The mapping between store records and the catalog entries on the disks. This module is pure.

An entry's key is the record's key without `records.PREFIX`. Versions are the exception: each has one entry, named after
its object and version ID, whether it is current or not. An entry therefore never depends on another one, and a commit
whose entries were never written cannot hide or revive any other version.

An entry's stamp is the revision that wrote it plus `CatalogState.base`, which a rebuild raises, so that stamps keep
growing when the store's revisions start again. A deletion leaves a tombstone; a missing entry means nothing.
"""

import os
from collections.abc import Iterable
from typing import Final

from plasmacloud.client import put
from plasmacloud.client.ops import Op, Put
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.records import PREFIX, decode_summary, now_ms, pack

HEADS: Final = PREFIX + b"o/"
OLDER: Final = PREFIX + b"v/"
SETTINGS: Final = (records.ACCESS_KEYS, records.BUCKETS, records.WEBHOOKS)
COPIED: Final = (records.MARKS, *SETTINGS, records.MANIFESTS, HEADS, OLDER)
"""The prefixes of the records that have entries. The others are derived from these, or are transient."""
ROSTER: Final = b"roster"
"""The key of the list of all disks. Every disk gets it once the catalog on the disks is complete."""
_SKIP: Final = len(PREFIX)


def entry_key(key: bytes, value: bytes = b"") -> bytes:
    """Return the key of a record's entry. ``value`` is needed only for versions."""
    if key.startswith((HEADS, OLDER)):
        return b"o/%b\0%b" % (key[len(HEADS) :].partition(b"\0")[0], decode_summary(value).id.encode())
    return key[_SKIP:]


def version_key(bucket: str, key: str, version_id: str) -> bytes:
    """Return the key of a version's entry."""
    return f"o/{bucket}/{key}\0{version_id}".encode()


def record_keys(key: bytes, value: bytes) -> tuple[bytes, ...]:
    """Return the store keys at which the record of a live entry may be."""
    if not key.startswith(b"o/"):
        return (PREFIX + key,)
    name = key[2:].partition(b"\0")[0]
    return HEADS + name, b"%b%b\0%b" % (OLDER, name, decode_summary(value).place.encode())


def entries_of(ops: Iterable[Op], gone: Iterable[bytes], stamp: int) -> list[Entry]:
    """Return the entries of a transaction that also deleted the entries ``gone``."""
    found: dict[bytes, bytes | int] = dict.fromkeys(gone, now_ms())
    for op in ops:
        if isinstance(op, Put) and op.key.startswith(COPIED):
            key = entry_key(op.key, op.value)
            assert not isinstance(found.get(key), int), "a tombstone with the same stamp could replace this entry"
            found[key] = op.value
    return [(key, stamp, value) for key, value in found.items()]


def bookkeeping(server: str, gone: list[bytes]) -> list[Op]:
    """Return the operations that every transaction on copied records includes.

    The server's mark reveals a store that was rolled back. The list of deletions lets the leader write the tombstones
    if this server fails to.
    """
    deletions = [put(records.DELETIONS + now_ms().to_bytes(8) + os.urandom(8), pack(gone))] if gone else []
    return [put(records.MARKS + server.encode()), *deletions]
