"""An object server's drive keeps its identity and every acknowledged piece through a power cut."""

import contextlib

import msgspec

from plasmacloud.lightningstor.data import packs
from plasmacloud.lightningstor.data.piece_files import FORMAT, SMALL_BYTES, DiskLabel, PieceFiles, read_label
from plasmacloud.lightningstor.data.stripes import piece_checksum

LARGE = SMALL_BYTES + 1


def opened(path):
    return contextlib.closing(PieceFiles(path, "installation"))


def test_small_and_packed_pieces_survive_on_a_new_drive(crashes, monkeypatch):
    monkeypatch.setattr(packs, "PACK_BYTES", 2 * LARGE)
    path, pieces = crashes.root / "objects" / "drive", {}
    with crashes.recording(), opened(path) as files:
        for name, size in {b"a": 10, b"b": LARGE, b"c": LARGE, b"d": LARGE}.items():
            files.write([(name, piece_checksum(name, name * size), name * size)])
            crashes.acknowledge((files.id, pieces := pieces | {name: name * size}))
        assert len(files.packs()) == 2

    def recover():
        with opened(path) as files:
            found = {piece.name: piece.data for piece in files.read(b"")}
            return (files.id, found) if found else None

    crashes.verify(recover)


def test_a_drive_of_the_first_format_is_relabelled_before_it_gets_packs(crashes):
    (crashes.root / "disk.json").write_bytes(msgspec.json.encode(DiskLabel(1, "id", "installation")))
    with crashes.recording(1), opened(crashes.root):
        crashes.acknowledge(FORMAT)
    crashes.verify(lambda: read_label(crashes.root).format)


def test_sqlite_is_told_to_sync_every_commit(tmp_path):
    """The harness cannot see these syncs, and relies on them."""
    with opened(tmp_path) as files:
        for database in (files._writing, files.entries._db):
            settings = [database.execute(f"PRAGMA {name}").fetchone()[0] for name in ("journal_mode", "synchronous")]
            assert settings == ["wal", 2]  # 2 is FULL.


def test_a_drive_survives_in_a_directory_that_another_process_has_just_created(crashes):
    with crashes.recording():
        (path := crashes.root / "drive").mkdir()
        with opened(path):
            crashes.acknowledge(read_label(path))
    crashes.verify(lambda: read_label(path))
