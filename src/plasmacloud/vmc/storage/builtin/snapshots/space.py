"""Estimates the space that a rollback needs. This is pure."""

from collections.abc import Sequence

from plasmacloud.vmc.storage.shared.chunks import chunks_of, intersection, runs
from plasmacloud.vmc.storage.shared.images.protocol import Extent


def whole_chunks(extents: Sequence[Extent], size_bytes: int) -> list[Extent]:
    """Extend sorted extents to whole chunks, which a rollback writes as units."""
    return list(runs(sorted({chunk for extent in extents for chunk in chunks_of(*extent)}), size_bytes))


def rollback_bytes(
    saved: Sequence[Extent], live: Sequence[Extent], changed: Sequence[Extent] | None, *, reflinks: bool
) -> int:
    """Return how much a volume may grow when its data ``live`` is overwritten with a snapshot's data ``saved``.

    Only holes need space, unless blocks may be shared with other snapshots, in which case every write does.
    """
    total_bytes = sum(length for _, length in saved)
    if reflinks:
        return total_bytes if changed is None else _overlap_bytes(saved, changed)
    return total_bytes - _overlap_bytes(saved, live)


def _overlap_bytes(first: Sequence[Extent], second: Sequence[Extent]) -> int:
    """Return how many bytes two sorted lists of extents have in common."""
    return sum(length for _, length in intersection(first, second))
