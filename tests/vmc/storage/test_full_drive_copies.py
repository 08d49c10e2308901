"""A disk can be copied off a drive that one of its writes has filled."""

import errno
import os

import pytest
from replica_rig import BLOCK, DATA, Replicas, checksum, write
from volume_files import SIZE

PAGE_SPAN = 4 << 20  # the data that one page of CRCs describes
GROWN = 3 * PAGE_SPAN


@pytest.fixture
def replicas(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", int)
    with Replicas(tmp_path, 2) as rig:
        for volume in rig.volumes:
            volume.grow(GROWN)
        checksum(*rig.volumes)
        yield rig


def leave_free(monkeypatch, volume, free_pages):
    """Let the data and the CRCs of a volume fill only this many more holes."""
    descriptors, pwrite = (volume.file().fileno(), volume.checksums.file.fileno()), os.pwrite

    def write_until_full(descriptor, data, offset):
        nonlocal free_pages
        if descriptor not in descriptors:
            return pwrite(descriptor, data, offset)
        if os.lseek(descriptor, offset, os.SEEK_HOLE) == offset:
            if not free_pages:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            free_pages -= 1
        return pwrite(descriptor, data[: BLOCK - offset % BLOCK], offset)

    monkeypatch.setattr(os, "pwrite", write_until_full)


@pytest.mark.parametrize("free_pages", range(5))
@pytest.mark.parametrize("skew", [0, 512])
@pytest.mark.parametrize("was_trimmed", [False, True])
def test_a_resync_needs_no_space_after_a_write_has_run_out_of_it(replicas, monkeypatch, was_trimmed, skew, free_pages):
    offset, new = 2 * PAGE_SPAN - 2 * BLOCK + skew, b"\1" * 4 * BLOCK
    if was_trimmed:
        assert not write(replicas.group, offset, new)
        replicas.primary.write(PAGE_SPAN, 2 * PAGE_SPAN, None)
    leave_free(monkeypatch, replicas.primary, free_pages)
    assert write(replicas.group, offset, new) == errno.ENOSPC
    replicas.resync(1)
    copy = replicas.volumes[1].read_intact(0, GROWN)
    assert copy == replicas.primary.read_intact(0, GROWN) == replicas.paths[0].read_bytes()
    assert copy[:SIZE] == DATA
