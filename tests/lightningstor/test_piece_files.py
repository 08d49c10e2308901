"""Piece files compared with a dictionary model: their content, space usage and earlier formats."""

import contextlib
import errno
import json
import os
import random
import sqlite3

import pytest

from plasmacloud.base.memory.aligned import SLAB_BYTES, AlignedMemory, padded
from plasmacloud.lightningstor.data import packs, piece_files
from plasmacloud.lightningstor.data.direct_io import write_direct
from plasmacloud.lightningstor.data.piece_files import SMALL_BYTES, PieceFiles
from plasmacloud.lightningstor.data.stripes import STRIPE_BYTES, piece_checksum


def opened(path):
    return contextlib.closing(PieceFiles(path, "ours"))


def write(files, pieces):
    files.write([(name, piece_checksum(name, data), data) for name, data in pieces.items()])
    return pieces


def held(files):
    return {piece.name: piece.data for piece in files.read(b"")}


def failing(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("holes", [True, False])
def test_piece_files_match_a_model_and_free_deleted_space(holes, tmp_path, monkeypatch):
    monkeypatch.setattr(packs, "PACK_BYTES", 3 << 20)
    monkeypatch.setattr(piece_files, "_STRAY_AFTER_S", -10)
    if not holes:
        monkeypatch.setattr(packs, "punch_hole", failing(errno.EOPNOTSUPP))
    rng, model, sizes = random.Random(1), {}, (1, SMALL_BYTES, SMALL_BYTES + 1, 300_001, STRIPE_BYTES)
    for _ in range(4):
        with opened(tmp_path) as files:
            for _ in range(5):
                model |= write(files, {bytes([rng.randrange(16)]): rng.randbytes(rng.choice(sizes)) for _ in range(4)})
                files.remove([gone := rng.choice(sorted(model))])
                del model[gone]
            for pack in files.packs():
                files.sweep(pack)
            assert held(files) == model
            taken = sum(512 * file.stat().st_blocks for file in tmp_path.glob("packs/*"))
            assert not holes or taken < sum(len(data) + 16_384 for data in model.values())
    with opened(tmp_path) as files:
        files.remove([b""])
        assert not files.packs()


@pytest.mark.parametrize("count", [12, 700])
def test_pieces_are_written_with_zero_padding_and_no_stale_memory(count, tmp_path):
    rng, memory = random.Random(count), AlignedMemory()
    memory.take(SLAB_BYTES)[:] = b"x" * SLAB_BYTES
    sizes = (1, 4095, 4096, 4097, 12_289) if count > 100 else (40_000, 65_536, STRIPE_BYTES - 1, STRIPE_BYTES)
    wanted = [rng.randbytes(rng.choice(sizes)) for _ in range(count)]
    pieces = [
        rng.choice([data, memory.join([data], len(data)), memory.join([b"x", data], len(data) + 1)[1:]])
        for data in wanted
    ]
    with open(tmp_path / "pack", "wb") as file:
        write_direct(file.fileno(), 4096, pieces)
    assert (tmp_path / "pack").read_bytes()[4096:] == b"".join(each.ljust(padded(len(each)), b"\0") for each in wanted)


def test_a_failed_write_keeps_earlier_pieces(tmp_path, monkeypatch):
    with opened(tmp_path) as files:
        model = write(files, {b"a": b"a" * 65_536})
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", failing(errno.ENOSPC))
            with pytest.raises(OSError, match="No space"):
                write(files, {b"b": b"b" * 65_536})
        model |= write(files, {b"c": b"c" * 65_536})
        assert held(files) == model
        assert [file.stat().st_size for file in tmp_path.glob("packs/*")] == [65_536] * 2


def test_nothing_is_written_to_a_pack_that_is_lost(tmp_path):
    with opened(tmp_path) as files:
        write(files, {b"a": b"a" * 65_536})
        next(tmp_path.glob("packs/*")).unlink()
        later = write(files, {b"b": b"b" * 65_536})
        assert held(files) == {b"a": None} | later


def test_a_disk_in_format_1_is_upgraded_with_all_its_pieces(tmp_path):
    old = {b"a": b"a" * 100_000, b"b": b"b" * 300_001}
    (tmp_path / "disk.json").write_text('{"format":1,"id":"0123456789ab","installation":"ours"}')
    (tmp_path / "large/62").mkdir(parents=True)
    (tmp_path / "large/62/62").write_bytes(old[b"b"])
    with contextlib.closing(sqlite3.connect(tmp_path / "pieces.db")) as database, database:
        database.execute("CREATE TABLE pieces (name BLOB PRIMARY KEY, checksum INTEGER NOT NULL, data BLOB)")
        rows = [(name, piece_checksum(name, data), data if name == b"a" else None) for name, data in old.items()]
        database.executemany("INSERT INTO pieces VALUES (?,?,?)", rows)
    with opened(tmp_path) as files:
        new = write(files, {b"c": b"c" * 300_001})
        assert (files.id, held(files)) == ("0123456789ab", old | new)
        files.remove([b"b"])
    assert not list(tmp_path.glob("large/*/*"))
    assert json.loads((tmp_path / "disk.json").read_text())["format"] == 2
