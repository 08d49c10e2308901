"""Volumes for tests of the storage engine that need no server."""

from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES

SIZE = 5 * CHUNK_BYTES + 1536


def opened(directory, size=SIZE, faults=None):
    """Return a group as a new process would have it, and its one volume."""
    path = directory / "disk.raw"
    if not path.exists():
        with path.open("wb") as file:
            file.truncate(size)
    group = VolumeGroup(lambda fault, _: faults.append(fault))
    return group, group.add("", path, size)
