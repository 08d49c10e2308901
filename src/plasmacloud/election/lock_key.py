"""The mapping from an election's name to its PostgreSQL advisory lock key.

Advisory lock keys are 64-bit numbers shared by all users of a database. The key is the first eight bytes of the SHA-256
of ``plasmacloud election`` and the name, read as a signed integer. It is the same in every version and language, and no
more likely to collide than a random number. ``pg_locks`` shows it in two halves::

    SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND classid = <high> AND objid = <low> AND objsubid = 1
"""

import hashlib
from typing import NamedTuple

_PREFIX = b"plasmacloud election\0"


class LockHalves(NamedTuple):
    """A 64-bit lock key as ``pg_locks`` shows it: two unsigned 32-bit numbers."""

    high: int  # classid
    low: int  # objid


def lock_key(election: str) -> int:
    """Return the election's key for ``pg_advisory_lock``, a signed 64-bit integer."""
    digest = hashlib.sha256(_PREFIX + election.encode()).digest()
    return int.from_bytes(digest[:8], "big", signed=True)


def lock_halves(key: int) -> LockHalves:
    """Split a lock key into the halves that ``pg_locks`` shows."""
    unsigned = key % 2**64
    return LockHalves(unsigned >> 32, unsigned & 0xFFFF_FFFF)
