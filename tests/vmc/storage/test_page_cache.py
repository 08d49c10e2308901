"""Background passes over a file leave the page cache as they found it."""

import mmap
import os

from plasmacloud.vmc.storage.shared.page_cache import DropBehind

MIB = 1 << 20


def test_a_pass_evicts_everything_except_the_pages_that_were_cached_before(tmp_path, monkeypatch):
    evicted = set()

    def advise(_descriptor, offset, length, _advice):
        evicted.update(range(offset, offset + length, mmap.PAGESIZE))

    monkeypatch.setattr(os, "posix_fadvise", advise)
    with (tmp_path / "volume").open("w+b") as file:
        file.truncate(96 * MIB)
        hot = {MIB, 33 * MIB, 70 * MIB}
        for offset in hot:
            os.pwrite(file.fileno(), b"x" * mmap.PAGESIZE, offset)
        cache = DropBehind(file)
        for offset in range(0, 96 * MIB, MIB):
            cache.visit(offset, MIB)
            os.pread(file.fileno(), MIB, offset)
        assert 60 * MIB in evicted
        cache.close()
    assert not evicted & hot
    assert evicted >= set(range(0, 96 * MIB, 4 * MIB))
