"""One disk's ``catalog.db``: its copy of the catalog, and its quarantine list. Calls block and raise `sqlite3.Error`.

Of two entries with the same key, the one with the higher stamp wins, so entries may arrive in any order and repeatedly.
"""

import sqlite3
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from plasmacloud.base.checksum import crc32

Entry = tuple[bytes, int, bytes | int]
"""A key, a stamp and a value. A tombstone has the time of the deletion in milliseconds instead of a value."""

_PAGE_ENTRIES: Final = 500
_PAGE_BYTES: Final = 1 << 20
_NEWER: Final = (
    "ON CONFLICT (key) DO UPDATE SET stamp = excluded.stamp, value = excluded.value, checksum = excluded.checksum"
    " WHERE excluded.stamp >= stamp"
)


class EntryTable:
    """The database. Only one thread may use it at a time."""

    def __init__(self, directory: Path) -> None:
        (directory / "catalog.db").touch(mode=0o600)
        self._db = sqlite3.connect(directory / "catalog.db", check_same_thread=False)
        self.close = self._db.close
        try:
            self._db.executescript("""
                PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA journal_size_limit = 16777216;
                CREATE TABLE IF NOT EXISTS entries (key BLOB PRIMARY KEY, stamp, value, checksum) WITHOUT ROWID;
                CREATE TABLE IF NOT EXISTS orphans (name BLOB PRIMARY KEY, since_ms) WITHOUT ROWID;
            """)
        except sqlite3.Error:
            self.close()
            raise

    def write(self, entries: list[Entry]) -> None:
        """Durably store entries with one sync."""
        with self._db:
            for at in range(0, len(entries), 200):
                some = entries[at : at + 200]
                values = [field for entry in some for field in (*entry, _checksum(*entry))]
                self._db.execute(f"INSERT INTO entries VALUES {','.join(['(?,?,?,?)'] * len(some))} {_NEWER}", values)

    def page(self, start: bytes, end: bytes) -> tuple[list[Entry], bytes]:
        """Return the first entries in [start, end), and the end of the range that they cover."""
        found, damaged, size = list[Entry](), [], 0
        rows = self._db.execute("SELECT * FROM entries WHERE key >= ? AND key < ? ORDER BY key", (start, end))
        for key, stamp, value, checksum in rows:
            if len(found) == _PAGE_ENTRIES or size > _PAGE_BYTES:
                end = key
                break
            if _checksum(key, stamp, value) == checksum:
                found.append((key, stamp, value))
                size += len(key) + (len(value) if isinstance(value, bytes) else 0)
            else:
                damaged.append((key, stamp))
        rows.close()
        self.drop(damaged)
        return found, end

    def stamps(self, keys: list[bytes]) -> list[int]:
        """Return the stamp of each of up to 500 keys, or 0 if it has no intact entry."""
        rows = self._db.execute(f"SELECT * FROM entries WHERE key IN ({','.join('?' * len(keys))})", keys).fetchall()
        found = {key: stamp for key, stamp, value, checksum in rows if _checksum(key, stamp, value) == checksum}
        return [found.get(key, 0) for key in keys]

    def drop(self, entries: Iterable[tuple[bytes, int]]) -> None:
        """Remove the entries that still have these keys and stamps."""
        with self._db:
            self._db.executemany("DELETE FROM entries WHERE key = ? AND stamp = ?", entries)

    def quarantine(self, start: bytes, end: bytes, names: list[bytes], now_ms: int) -> dict[bytes, int]:
        """Record that exactly these stripes in [start, end) are orphans, and return since when each has been one."""
        known = dict(self._db.execute("SELECT * FROM orphans WHERE name >= ? AND name < ?", (start, end)).fetchall())
        with self._db:
            self._db.executemany("DELETE FROM orphans WHERE name = ?", [(name,) for name in known.keys() - names])
            self._db.executemany("REPLACE INTO orphans VALUES (?,?)", [(name, now_ms) for name in names - known.keys()])
        return {name: known.get(name, now_ms) for name in names}


def _checksum(key: bytes, stamp: int, value: bytes | int) -> int:
    return crc32(value if isinstance(value, bytes) else b"", crc32(b"%r/%r" % (stamp, key)))
