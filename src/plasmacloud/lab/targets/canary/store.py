"""The canary's storage: keys in memory and a file that lags behind them. Deliberately BROKEN."""

from pathlib import Path

import msgspec


class Item(msgspec.Struct, frozen=True, array_like=True):
    """One version of a key."""

    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int


class Store:
    """The keys, the current revision and the writes that have not been flushed to the file.

    With ``write_through``, every write reaches the file before it is acknowledged, but is still never synced.
    """

    def __init__(self, path: Path, *, write_through: bool = False) -> None:
        self._path = path
        self._write_through = write_through
        self.items: dict[str, Item] = {}
        self.revision = 1
        self.log: list[Item] = []  # since the last snapshot or start, in order of revision
        self._unwritten: list[Item] = []
        self._rewrite = False
        if path.exists():
            for line in path.read_bytes().splitlines():
                try:
                    self._take(msgspec.json.decode(line, type=Item))
                except msgspec.DecodeError:
                    break  # the last line was truncated by a crash

    def put(self, key: str, value: str) -> Item:
        """Write a key in memory and return its new version."""
        old = self.items.get(key)
        revision = self.revision + 1
        if old is None:
            item = Item(key, value, revision, revision, 1)
        else:
            item = Item(key, value, old.create_revision, revision, old.version + 1)
        self.apply(item)
        return item

    def apply(self, item: Item) -> None:
        """Apply a write that already has a revision."""
        self._take(item)
        self.log.append(item)
        self._unwritten.append(item)
        if self._write_through:
            self.write_file()

    def reset(self) -> None:
        """Discard all state before receiving a snapshot."""
        self.items.clear()
        self.log.clear()
        self._unwritten.clear()
        self.revision = 1
        self._rewrite = True

    def range(self, start: str, end: str, limit: int) -> tuple[list[Item], int]:
        """Return up to ``limit`` items in [start, end) and the total count. A limit of 0 means no limit."""
        keys = sorted(key for key in self.items if (start <= key < end if end else key == start))
        return [self.items[key] for key in (keys[:limit] if limit else keys)], len(keys)

    def write_file(self, keep: int = 0) -> None:
        """Flush all but the newest ``keep`` writes to the file. The flush is deliberately late and never synced."""
        count = max(0, len(self._unwritten) - keep)
        mode = "wb" if self._rewrite else "ab"
        with self._path.open(mode) as file:
            file.write(msgspec.json.Encoder().encode_lines(self._unwritten[:count]))
        del self._unwritten[:count]
        self._rewrite = False

    def _take(self, item: Item) -> None:
        self.items[item.key] = item
        self.revision = max(self.revision, item.mod_revision)
