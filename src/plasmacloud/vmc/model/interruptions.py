"""Each host's record of its latest interruptions, from which `operations.health.outages` derives the cluster's.

The store cannot record that it is unavailable, so each host's agent writes afterwards what the host has experienced.
Revisions relate the records of different hosts, and each duration comes from one clock, so the clocks need not agree.
"""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.vmc.model.records import GapKind

INTERRUPTIONS: Final = store_keys.VMC + "history/v1/interruptions/"
_KEPT_PER_KIND: Final = 10


class Interruption(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A `LeaseGap` of a host, or without a ``kind``, a time in which some of its ``guests`` were paused."""

    kind: GapKind | None = None
    took_ns: int | None
    ended_ns: int
    guests: int = 0
    after_revision: int  # that of the lease which the host held before
    revision: int  # the store's, when this was recorded
    first_revision: int = 0
    """The revision of the new lease if no other host held one by then, which means that all were interrupted."""


class InterruptionLog(msgspec.Struct, frozen=True):
    """A host's interruptions, oldest first. They are complete up to the lease with ``lease_revision``."""

    lease_revision: int = 0
    entries: tuple[Interruption, ...] = ()

    def with_entry(self, entry: Interruption) -> "InterruptionLog":
        """Add an entry, unless it is there. It displaces only its own kind, so pauses never displace a power cut."""
        alike = [each for each in self.entries if each.kind == entry.kind]
        if any(each.ended_ns == entry.ended_ns for each in alike):
            return self
        expired = alike[: 1 - _KEPT_PER_KIND]
        return InterruptionLog(self.lease_revision, (*(each for each in self.entries if each not in expired), entry))
