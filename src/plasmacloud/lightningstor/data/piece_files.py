"""The on-disk format of one data directory. All calls block, and raise `OSError` and `sqlite3.Error`.

::

    disk.json      format, the disk's ID, and the installation that it belongs to
    pieces.db      SQLite: name and checksums of every piece, and the bytes of small ones, which thus share syncs
    catalog.db     SQLite: a copy of the metadata, and the quarantined orphans; see `entry_table`
    packs/NUMBER   the bytes of the others, durable before the row that locates them
    large/XX/NAME  large pieces written by format 1, one file each; still read, and their rows have no location
"""

import contextlib
import errno
import fcntl
import os
import secrets
import sqlite3
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory, write_durably
from plasmacloud.base.files.free_space import usable_space
from plasmacloud.lightningstor.data import block_checksums
from plasmacloud.lightningstor.data.block_checksums import BLOCK_BYTES
from plasmacloud.lightningstor.data.direct_io import read_direct
from plasmacloud.lightningstor.data.entry_table import EntryTable
from plasmacloud.lightningstor.data.packs import PackLocation, Packs
from plasmacloud.lightningstor.data.stripes import piece_checksum
from plasmacloud.rpc.bulk import Bytes

FORMAT: Final = 2
SMALL_BYTES: Final = 32 << 10
_LABEL: Final = "disk.json"
_STRAY_AFTER_S: Final = 86_400
_BEHIND: Final = b"\xff" * 22
_SELECT: Final = "SELECT name, checksum, data, pack, start, length FROM pieces WHERE"
_ADD_PLACES: Final = """
    BEGIN;
    ALTER TABLE pieces ADD pack INTEGER; ALTER TABLE pieces ADD start INTEGER; ALTER TABLE pieces ADD length INTEGER;
    CREATE INDEX places ON pieces (pack, start, length) WHERE pack IS NOT NULL;
    COMMIT;
"""
_ADD_BLOCKS: Final = """
    BEGIN;
    CREATE TABLE IF NOT EXISTS blocks (name BLOB PRIMARY KEY, checksums BLOB NOT NULL) WITHOUT ROWID;
    CREATE TRIGGER IF NOT EXISTS drop_blocks AFTER DELETE ON pieces BEGIN DELETE FROM blocks WHERE name = old.name; END;
    COMMIT;
"""


NewPiece = tuple[bytes, int, Bytes]
"""A piece to write: its name, checksum and data."""


class DiskLabel(msgspec.Struct, frozen=True):
    """The identity of a data directory, independent of where it is mounted."""

    format: int
    id: str
    installation: str


class Piece(NamedTuple):
    """A piece as read from disk. ``data`` is None if it is damaged."""

    name: bytes
    checksum: int
    data: Bytes | None


class PieceFiles:
    """The pieces in one directory. One thread may write while another reads. Opening can raise `ConfigError`."""

    def __init__(self, path: Path, installation: str) -> None:
        self.path = path
        with contextlib.ExitStack() as opened:
            create_directory_durably(path, mode=0o700)
            lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            opened.callback(os.close, lock)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ConfigError(f"another server uses {path}") from None
            self.id = _label(path, installation).id
            self._packs = opened.enter_context(contextlib.closing(Packs(path / "packs")))
            (path / "pieces.db").touch(mode=0o600)
            self._writing, self._reading = (
                opened.enter_context(contextlib.closing(sqlite3.connect(path / "pieces.db", check_same_thread=False)))
                for _ in range(2)
            )
            self._writing.executescript("""
                PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
                PRAGMA secure_delete = OFF; PRAGMA journal_size_limit = 16777216;
                CREATE TABLE IF NOT EXISTS pieces (name BLOB PRIMARY KEY, checksum INTEGER NOT NULL, data BLOB);
            """)
            if not self._writing.execute("SELECT 1 FROM sqlite_master WHERE name = 'places'").fetchall():
                self._writing.executescript(_ADD_PLACES)
            self._writing.executescript(_ADD_BLOCKS)
            self.entries = opened.enter_context(contextlib.closing(EntryTable(path)))
            sync_directory(path)
            self.close = opened.pop_all().close

    def write(self, pieces: list[NewPiece], blocks: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """Durably write pieces with one sync, or two if some are large. ``blocks`` has `block_checksums` by name."""
        large = [data for _, _, data in pieces if len(data) > SMALL_BYTES]
        places, values = iter(self._packs.append(large) if large else ()), list[object]()
        for name, checksum, data in pieces:
            values += name, checksum, *((None, *next(places)) if len(data) > SMALL_BYTES else (data, None, None, None))
        with self._writing:
            self._writing.execute(f"REPLACE INTO pieces VALUES {','.join(['(?,?,?,?,?,?)'] * len(pieces))}", values)
            self._writing.executemany("REPLACE INTO blocks VALUES (?,?)", blocks)

    def remove(self, prefixes: Iterable[bytes]) -> None:
        """Remove all pieces with these name prefixes. Data is freed before rows, so that this works on a full disk."""
        where, packs = "FROM pieces WHERE name BETWEEN ? AND ?", set()
        large = f"SELECT name, pack, start, length {where} AND data IS NULL"
        with self._writing:
            for prefix in prefixes:
                span = prefix, prefix + _BEHIND
                for name, *place in self._writing.execute(large, span).fetchall():
                    self._file(name).unlink(missing_ok=True)
                    if place[0] is not None:
                        self._packs.free(PackLocation(*place))
                        packs.add(place[0])
                self._writing.execute(f"DELETE {where}", span)
            for pack in packs:
                if not self._places(pack, 1):
                    self._packs.remove(pack)

    def read(self, prefix: bytes) -> list[Piece]:
        """Return the pieces whose names start with ``prefix``, including damaged ones."""
        query = f"{_SELECT} name BETWEEN ? AND ?"
        return [self._checked(*row) for row in self._reading.execute(query, (prefix, prefix + _BEHIND)).fetchall()]

    def read_named(self, names: list[bytes]) -> list[Bytes | None]:
        """Return the data of each named piece, or None where it is missing or damaged."""
        rows = self._reading.execute(f"{_SELECT} name IN ({','.join('?' * len(names))})", names).fetchall()
        return list(map({row[0]: self._checked(*row).data for row in rows}.get, names))

    def read_range(self, name: bytes, start: int, end: int) -> Bytes | None:
        """Return a verified range of a piece, or None if the piece is missing, damaged or has no block checksums."""
        query = "SELECT checksum, checksums, pack, start, length FROM pieces JOIN blocks USING (name) WHERE name = ?"
        first, stop = start // BLOCK_BYTES, -(-end // BLOCK_BYTES)
        skipped = first * BLOCK_BYTES
        for checksum, checksums, pack, offset, length in self._reading.execute(query, (name,)).fetchall():
            with contextlib.suppress(OSError):  # A read of the whole piece classifies the error.
                data = self._packs.read(PackLocation(pack, offset + skipped, min(length, stop * BLOCK_BYTES) - skipped))
                if block_checksums.verify(checksums, checksum, first, stop, data):
                    return data[start - skipped : end - skipped]
        return None

    def names(self, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return up to ``limit`` piece names in [start, end), in order."""
        query = "SELECT name FROM pieces WHERE name >= ? AND name < ? ORDER BY name LIMIT ?"
        return [name for (name,) in self._reading.execute(query, (start, end, limit)).fetchall()]

    def remove_strays(self, first: int) -> None:
        """Remove old piece files that a crash left without a row, among names starting with the byte ``first``."""
        files = list(self.path.glob(f"large/{first:02x}/*"))
        known = {name.hex() for name in self.names(bytes([first]), bytes([first]) + _BEHIND, -1 if files else 0)}
        for file in files:
            with contextlib.suppress(FileNotFoundError):
                if file.name not in known and file.stat().st_mtime < time.time() - _STRAY_AFTER_S:
                    file.unlink()

    def packs(self) -> list[int]:
        return self._packs.numbers()

    def sweep(self, pack: int) -> None:
        """Free pack space without a row, left by a crash or a duplicate write. Call this on the writing thread."""
        if places := self._places(pack, -1):
            self._packs.keep_only(pack, places)
        elif self._packs.changed_s(pack) < time.time() - _STRAY_AFTER_S:
            self._packs.remove(pack)

    def space(self) -> tuple[int, int]:
        """Return the size and usable space (see `usable_space`). Fails if the directory is gone."""
        return usable_space(self.path / _LABEL)

    def _checked(self, name: bytes, checksum: int, data: object, pack: int | None, start: int, length: int) -> Piece:
        if data is None:
            try:
                packed = pack is not None and PackLocation(pack, start, length)
                data = self._packs.read(packed) if packed else read_direct(str(self._file(name)))
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.EIO):
                    raise
        return Piece(
            name, checksum, data if isinstance(data, bytes) and piece_checksum(name, data) == checksum else None
        )

    def _places(self, pack: int, limit: int) -> list[PackLocation]:
        query = "SELECT pack, start, length FROM pieces WHERE pack = ? ORDER BY start LIMIT ?"
        return [PackLocation(*row) for row in self._writing.execute(query, (pack, limit)).fetchall()]

    def _file(self, name: bytes) -> Path:
        return self.path / f"large/{name[0]:02x}/{name.hex()}"


def read_label(path: Path) -> DiskLabel | None:
    """Return a directory's label, or None if it has none. Raises `ConfigError` if the label is invalid."""
    try:
        return msgspec.json.decode((path / _LABEL).read_bytes(), type=DiskLabel)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        raise ConfigError(f"{path / _LABEL} cannot be read: {error}") from None


def _label(path: Path, installation: str) -> DiskLabel:
    file = path / _LABEL
    if (label := read_label(path)) is None:
        if any(not name.startswith(_LABEL) for name in contents(os.listdir(path))):
            raise ConfigError(f"{path} is not empty and is not a LightningStor disk", hint="use an empty directory")
        write_durably(file, msgspec.json.encode(label := DiskLabel(FORMAT, secrets.token_hex(6), installation)))
        sync_directory(path.parent)  # Another process may have created the directory without a sync.
    if label.format > FORMAT:
        raise ConfigError(f"{path} was written by a newer release of plasmacloud")
    if label.installation != installation:
        hint = "check --endpoints; after the loss of the metadata store, a server with a used disk must start first"
        raise ConfigError(f"{path} belongs to a different LightningStor installation", hint=hint)
    if label.format < FORMAT:  # a release without packs would treat packed pieces as damaged
        write_durably(file, msgspec.json.encode(msgspec.structs.replace(label, format=FORMAT)))
    return label
