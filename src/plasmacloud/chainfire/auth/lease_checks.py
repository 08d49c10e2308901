"""A cached check of whether a user may write every key of a lease.

The check runs on every put with a lease, so its cost must not grow with the number of keys. The result is cached with
the lease's attach counter, and stays valid as long as only keys that were checked individually have been attached
since.
"""

from collections.abc import Collection
from typing import Protocol

from plasmacloud.chainfire.mvcc.lease_table import Lease

_MOST_KNOWN = 10_000


class KeySet(Protocol):
    """The keys that a user may write. The object is replaced whenever the user's permissions change."""

    def has(self, key: bytes) -> bool: ...


class _Known:
    __slots__ = ("asked", "attached", "writable")

    def __init__(self, writable: KeySet, attached: int) -> None:
        self.writable = writable
        self.attached = attached
        self.asked: set[bytes] = set()  # writable keys that were not attached to the lease when checked


class LeaseChecks:
    """A member-local cache of lease permission checks. It holds only derived data."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, int], _Known] = {}

    def covers(self, writable: KeySet, lease: Lease, attaching: Collection[bytes] = ()) -> bool:
        """Return whether all keys of the lease are writable. ``attaching`` are writable keys about to be attached."""
        name = lease.id, lease.granted_at
        known = self._known.get(name)
        if known is None or known.writable is not writable or not _is_right(known, lease):
            if not all(map(writable.has, lease.keys)):
                return False
            if len(self._known) >= _MOST_KNOWN:
                self._known.clear()
            known = self._known[name] = _Known(writable, lease.attached)
        known.asked.update(key for key in attaching if key not in lease.keys)
        return True


def _is_right(known: _Known, lease: Lease) -> bool:
    """Return whether the cached result is still valid.

    Each checked key that is now on the lease was attached at least once. If those keys account for the whole increase
    of the attach counter, no other key was attached.
    """
    if not known.asked:
        return known.attached == lease.attached
    there = [key for key in known.asked if key in lease.keys]
    if known.attached + len(there) != lease.attached:
        return False
    known.attached = lease.attached
    known.asked.clear()
    return True
