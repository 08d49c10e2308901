"""Resumable reception of a snapshot, across connections and restarts.

A dedicated directory holds two files: the data received so far, and a note that identifies the snapshot. Nothing is
synced during the transfer, so receiving costs the event loop only a copy into the page cache. After a restart, only the
leading blocks with valid checksums are trusted (`valid_prefix`).
"""

import contextlib
from pathlib import Path

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.raft_storage.disk import Disk, DiskFile, OsDisk
from plasmacloud.raft_storage.small_files import read_file, write_file
from plasmacloud.raft_storage.snapshot import DamagedSnapshot, SnapshotInfo, valid_prefix, verify
from plasmacloud.raft_storage.wal_errors import DiskFull, write_error

_PART = "incoming.part"
_NOTE = "incoming.json"
_NOTE_TEMPORARY = "incoming.tmp"
COMPLETE = "incoming.snapshot"


class _Note(msgspec.Struct, frozen=True):
    sha256: str
    size_bytes: int


class IncomingFile:
    """A partly received snapshot. Owned by one thread, except for `finish`, during which nothing may write."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        """Use `open` instead of calling this directly."""
        self.directory = directory
        self._disk = disk
        self._note: _Note | None = None
        self._file: DiskFile | None = None
        self.position = 0

    @classmethod
    def open(cls, directory: Path, *, disk: Disk | None = None) -> "IncomingFile":
        """Open the directory and verify any data received before a restart. Blocks. Raises `StorageError`."""
        incoming = cls(directory, OsDisk() if disk is None else disk)
        try:
            incoming._disk.make_directory(directory)
            incoming._resume()
        except OSError as error:
            raise write_error(f"opening {directory}", error) from error
        return incoming

    def begin(self, sha256: bytes, size_bytes: int) -> int:
        """Prepare to receive this snapshot and return the offset to resume from. Data of any other is discarded."""
        note = _Note(sha256.hex(), size_bytes)
        if note != self._note:
            try:
                self._start(note)
            except OSError as error:
                raise write_error(f"preparing to receive a snapshot in {self.directory}", error) from error
        return self.position

    def write(self, data: bytes) -> None:
        """Write ``data`` at `position`. Raises `WriteFailed` or `DiskFull`, leaving `position` unchanged."""
        assert self._file is not None
        assert self._note is not None
        assert self.position + len(data) <= self._note.size_bytes
        try:
            written = self._file.pwritev([data], self.position)
        except OSError as error:
            raise write_error(f"writing {self.directory / _PART}", error) from error
        if written != len(data):
            raise DiskFull(f"writing {self.directory / _PART} failed: the disk is full", hint="free disk space")
        self.position += len(data)

    def finish(self) -> tuple[Path, SnapshotInfo]:
        """Sync and verify the received file, and give it its final name. Blocks; call it on a worker thread.

        Raises `DamagedSnapshot` and discards the data if it does not match the offered snapshot.
        """
        assert self._file is not None
        assert self._note is not None
        part, complete = self.directory / _PART, self.directory / COMPLETE
        try:
            self._file.fsync()
            try:
                info = verify(part, disk=self._disk)
                if info.sha256.hex() != self._note.sha256:
                    raise DamagedSnapshot(part, info.size_bytes, "the received snapshot is not the one offered")
            except DamagedSnapshot:
                self.discard()
                raise
            self._close()
            self._disk.rename(part, complete)
            self._disk.sync_directory(self.directory)
            self._forget()
        except OSError as error:
            raise write_error(f"completing {part}", error) from error
        return complete, info

    def discard(self) -> None:
        """Delete the received data."""
        self._close()
        with contextlib.suppress(OSError):
            self._forget()

    def close(self) -> None:
        """Stop receiving, and keep the received data for the next start."""
        self._close()
        self._note = None

    def _start(self, note: _Note) -> None:
        self._close()
        self._forget()
        self._file = self._disk.create(self.directory / _PART)
        write_file(
            self.directory / _NOTE, msgspec.json.encode(note), disk=self._disk, temporary=_NOTE_TEMPORARY
        )  # fmt: skip
        self._note = note

    def _forget(self) -> None:
        """Remove both files, the note first, because data without a note is ignored."""
        self._note, self.position = None, 0
        names = self._disk.list_directory(self.directory)
        for name in (_NOTE, _NOTE_TEMPORARY, _PART):
            if name in names:
                self._disk.remove(self.directory / name)
                self._disk.sync_directory(self.directory)

    def _resume(self) -> None:
        names = self._disk.list_directory(self.directory)
        if _NOTE not in names or _PART not in names:
            self._forget()
            return
        try:
            note = msgspec.json.decode(read_file(self.directory / _NOTE, disk=self._disk), type=_Note)
        except msgspec.MsgspecError:
            self._forget()
            return
        try:
            self.position = valid_prefix(self.directory / _PART, disk=self._disk)
        except StorageError:
            self._forget()
            return
        self._note = note
        self._file = self._disk.open(self.directory / _PART)

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()
