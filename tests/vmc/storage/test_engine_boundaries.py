"""Each path of the engine keeps the bytes around a write that begins, ends or crosses at a boundary."""

import asyncio
import contextlib
import os
import random
from types import SimpleNamespace

import pytest
from volume_files import opened

from plasmacloud.vmc.storage.builtin.disk.rollback import restore_volume
from plasmacloud.vmc.storage.builtin.engine.moment import parse_checkpoint
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.replication.staged_resync import StagedResync
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES, REGION_BYTES
from support.boundaries import ranges_at

OPEN = SimpleNamespace(closed=False)
SECTOR_BYTES = 512
SIZE = REGION_BYTES + 4 * CHUNK_BYTES + 3 * SECTOR_BYTES
EDGES = {
    "start": 0,
    "sector": SECTOR_BYTES,
    "block": BLOCK_BYTES,
    "chunk": 2 * CHUNK_BYTES,
    "region": REGION_BYTES,
    "last chunk": SIZE - SIZE % CHUNK_BYTES,
    "end": SIZE,
}


class Window:
    """The part of a volume around one edge. ``expected`` is its content, in which a lost or shifted byte shows."""

    def __init__(self, directory, edge, *, trims):
        self.group, self.volume = opened(directory, SIZE)
        self.start = max(0, edge // CHUNK_BYTES - 2) * CHUNK_BYTES
        self.length = min(SIZE - self.start, 4 * CHUNK_BYTES)
        self._edge, self._trims, self._random = edge, trims, random.Random(0)
        self.expected = bytearray(self.length)

    def changes(self):
        """Fill the window anew, and yield an offset, a length and the data, which is None for a TRIM."""
        for offset, length in ranges_at([self._edge], SIZE, (1, BLOCK_BYTES, CHUNK_BYTES + SECTOR_BYTES)):
            self.write(self.start, self.length, self._random.randbytes(self.length))
            print(f"{length} bytes at {offset}")
            yield offset, length, None if self._trims else self._random.randbytes(length)

    def write(self, offset, length, data):
        assert not self.group.write(OPEN, self.volume, offset, length, data, lambda _: None)
        self.expected[offset - self.start : offset - self.start + length] = data or bytes(length)

    def holds(self, content):
        return self.volume.read(self.start, self.length) == content


@pytest.fixture
def window(tmp_path, monkeypatch, edge, trims):
    for name in ("fsync", "fdatasync"):  # No test here crashes, and thousands of syncs would dominate the run time.
        monkeypatch.setattr(os, name, lambda _: None)
    window = Window(tmp_path, EDGES[edge], trims=trims)
    yield window
    window.group.close()


pytestmark = [pytest.mark.parametrize("edge", EDGES), pytest.mark.parametrize("trims", [False, True])]


def test_a_staged_write_keeps_the_rest_of_its_chunks(window, tmp_path):
    for change in window.changes():
        (staged := StagedResync(window.group, tmp_path / "index")).begin()
        window.write(*change)
        staged.apply(OPEN)
        assert window.holds(window.expected)


def test_a_write_is_logged_and_checksummed_and_a_view_can_undo_it(window, tmp_path):
    for offset, length, data in window.changes():
        before = bytes(window.expected)
        with contextlib.closing(window.group.capture([""], "", 0)) as old:
            old.record()
            window.write(offset, length, data)
            assert window.holds(window.expected)
            checkpoint = parse_checkpoint(old.checkpoint)
            with contextlib.closing(window.group.capture([""], "", checkpoint)) as new:
                logged = {at for start, count in new.changed("") for at in range(start, start + count, CHUNK_BYTES)}
            assert logged == set(range(offset - offset % CHUNK_BYTES, offset + length, CHUNK_BYTES))
            asyncio.run(old.save("", tmp_path / "saved"))
        restore_volume(window.group, OPEN, window.volume, tmp_path / "saved", checkpoint, max, StoredFiles(tmp_path))
        (tmp_path / "saved").unlink()
        assert window.holds(before)
