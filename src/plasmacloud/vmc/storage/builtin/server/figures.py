"""Decides whether a change of a storage server's record can matter to other machines. This is pure."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.model.storage_records import DiskServer

_TOLERANCE: Final = 0.01
"""The share of a file system's free space by which its published sizes may be wrong. A full one has exact sizes."""


def differs_only_in_figures(published: DiskServer, latest: DiskServer) -> bool:
    """Return whether nothing has changed except the progress of running work, and sizes within the tolerance."""
    if _without_figures(published) != _without_figures(latest):
        return False
    pairs = zip(_sizes(published), _sizes(latest), strict=True)
    return all(abs(new - old) <= _TOLERANCE * free_bytes for (old, _), (new, free_bytes) in pairs)


def _without_figures(server: DiskServer) -> object:
    scrub, usages = server.scrub, server.file_systems
    return (
        replace(
            server,
            free_bytes=0,
            resyncs={},
            restores={},
            uploading_bytes=0,
            resync_errors={},
            moving=None,
            scrub=None,
            drives=(),
            file_systems=(),
        ),
        {disk: resync.to for disk, resync in server.resyncs.items()},
        {disk: replace(restore, done_bytes=0) for disk, restore in server.restores.items()},
        server.moving and replace(server.moving, percent=0),
        scrub and (replace(scrub, running=None), scrub.running and scrub.running.started_ns),
        [replace(drive, free_bytes=0) for drive in server.drives],
        [replace(it, free_bytes=0, replicas={}, snapshots={}, growth_bytes_per_day=None) for it in usages],
        [(set(it.replicas), set(it.snapshots)) for it in usages],
    )


def _sizes(server: DiskServer) -> Iterator[tuple[int, int]]:
    """Yield each size in the record, with the free space from which its tolerance is computed."""
    for free_bytes in (server.free_bytes, *(drive.free_bytes for drive in server.drives)):
        yield free_bytes, free_bytes
    yield server.uploading_bytes, server.free_bytes
    for usage in server.file_systems:
        yield usage.free_bytes, usage.free_bytes
        for sizes in (usage.replicas, usage.snapshots):
            yield from ((sizes[disk], usage.free_bytes) for disk in sorted(sizes))
