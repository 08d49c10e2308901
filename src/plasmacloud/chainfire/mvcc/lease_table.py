"""The store's leases and the keys attached to each.

This is replicated state, so it contains no deadlines: a lease ends through a command in the log, and the leader decides
when (`chainfire.leases.lessor`).

Checkpoints save each lease's ID and TTL, but not its keys. Those are derived on load from the newest record of each
live key, which names its lease. A second copy could contradict the records, and every checkpoint would have to write
all of it.
"""

from collections.abc import Iterator, Mapping

SavedLease = tuple[int, int]
"""A lease's TTL in seconds and its ``granted_at`` index."""


class Lease:
    """A lease and its attached keys.

    An ID that is granted again is a different lease, told apart by ``granted_at``, the log index of the grant.
    ``attached`` counts the key attachments that this member has seen.
    """

    __slots__ = ("attached", "granted_at", "id", "keys", "ttl_s")

    def __init__(self, lease_id: int, ttl_s: int, granted_at: int) -> None:
        self.id = lease_id
        self.ttl_s = ttl_s
        self.granted_at = granted_at
        self.keys: set[bytes] = set()
        self.attached = 0


class LeaseTable:
    """All leases. ``of_key`` maps every attached key to its lease ID."""

    def __init__(self) -> None:
        self._leases: dict[int, Lease] = {}
        self._saved: dict[int, SavedLease] = {}  # the same, ready to be copied for a checkpoint
        self.of_key: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def __iter__(self) -> Iterator[Lease]:
        """Iterate over the leases in the order they were granted."""
        return iter(self._leases.values())

    def newest_first(self) -> Iterator[Lease]:
        """Iterate over the leases, most recently granted first."""
        return reversed(self._leases.values())

    def get(self, lease_id: int) -> Lease | None:
        return self._leases.get(lease_id)

    def grant(self, lease_id: int, ttl_s: int, granted_at: int) -> None:
        """Add a lease without keys."""
        assert lease_id, "lease ID 0 is reserved"
        assert lease_id not in self._leases, f"lease {lease_id:x} already exists"
        self._leases[lease_id] = Lease(lease_id, ttl_s, granted_at)
        self._saved[lease_id] = ttl_s, granted_at

    def forget(self, lease_id: int) -> None:
        """Remove a lease whose keys have all been deleted."""
        del self._leases[lease_id], self._saved[lease_id]

    def attach(self, key: bytes, lease_id: int) -> None:
        """Attach a key to a lease, detaching it from any other. A ``lease_id`` of 0 only detaches it."""
        old = self.of_key.get(key, 0)
        if old == lease_id:
            return
        if old:
            self._leases[old].keys.discard(key)
            del self.of_key[key]
        if lease_id:
            lease = self._leases[lease_id]
            lease.keys.add(key)
            lease.attached += 1
            self.of_key[key] = lease_id

    def saved(self) -> dict[int, SavedLease]:
        """Return the leases to save in a checkpoint, by ID."""
        return dict(self._saved)

    def load(self, saved: Mapping[int, SavedLease], of_key: dict[bytes, int]) -> None:
        """Load a checkpoint's leases. ``of_key`` has the lease ID of each live key with a lease."""
        assert not self._leases, "leases are already loaded"
        for lease_id, (ttl_s, granted_at) in saved.items():
            self.grant(lease_id, ttl_s, granted_at)
        for key, lease_id in of_key.items():
            self._leases[lease_id].keys.add(key)
        self.of_key.update(of_key)
