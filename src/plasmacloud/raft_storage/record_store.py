"""Interfaces of the store that holds the applied state, implemented by `state.StateStore`.

The `StateStore` class itself is a `RecordStores`, so callers pass ``stores=StateStore``.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from plasmacloud.raft_storage.wal_format import Identity

Sealed = tuple[bytes, bytes]
"""A key and its value, with the checksum of both appended to the value (`pinned_state.seal`)."""

DEFAULT_PIN_S = 300.0


class PinnedRecords(Protocol):
    """A fixed view of the records and metadata of one commit, read by one thread."""

    @property
    def records(self) -> int:
        """The number of records."""

    @property
    def age_s(self) -> float:
        """Seconds since the pin was taken."""

    def meta(self) -> Mapping[str, bytes]:
        """Return the metadata, without the store's internal keys. Raises `StorageError` if a value is corrupt."""

    def chunks(self, size_bytes: int) -> Iterator[list[Sealed]]:
        """Yield all records in key order, in chunks of about ``size_bytes``. Raises `PinLost` or `StorageError`."""


class Pinnable(Protocol):
    """A store from which a snapshot can be taken."""

    @property
    def path(self) -> Path:
        """The store's directory."""

    def pin(self, *, max_age_s: float = DEFAULT_PIN_S) -> AbstractContextManager[PinnedRecords]:
        """Pin the last finished commit, so that it can be read in full while commits continue. Thread-safe."""


class RecordStore(Pinnable, Protocol):
    """An ordered table of byte strings plus named metadata values, committed together. Keys have 1 to 511 bytes.

    `commit` may run on a worker thread while everything else is called on the event loop.
    """

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a key as of the last finished commit."""

    def get_many(self, keys: Sequence[bytes], /) -> list[bytes | None]:
        """Return the values of ``keys`` from a single commit, in order, with None for each missing key."""

    def scan(self, start: bytes = b"", end: bytes | None = None, /) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records with start <= key < end in key order."""

    def meta(self, name: str, /) -> bytes | None:
        """Return a metadata value as of the last finished commit."""

    def size_bytes(self) -> int:
        """Return the allocated disk space."""

    def in_use_bytes(self) -> int:
        """Return the disk space that holds data."""

    def commit(self, puts: Sequence[tuple[bytes, bytes]], deletes: Sequence[bytes], meta: Mapping[str, bytes]) -> None:
        """Durably apply deletes, then puts, then metadata in one transaction. Blocks.

        Raises `DiskFull`, after which nothing has changed, or `WriteFailed`, after which the state on disk is unknown.
        """

    def defragment(self) -> None:
        """Return unused space to the file system. Blocks; reads continue. Raises `DiskFull` or `StorageError`."""

    def close(self) -> None:
        """Close the store once any running commit has ended. A second call does nothing."""


class RecordStores(Protocol):
    """A factory that creates and opens stores. Its methods block."""

    def open(self, path: Path, *, identity: Identity | None = None) -> RecordStore:
        """Create or open the store in the directory ``path``, bound to ``identity``. Raises `StorageError`."""

    def build(
        self, path: Path, chunks: Iterable[Sequence[Sealed]], meta: Mapping[str, bytes], *, identity: Identity
    ) -> None:
        """Durably fill a new store with sealed records in key order, and close it.

        The metadata is written last. Raises `StorageError`, and whatever ``chunks`` raises.
        """
