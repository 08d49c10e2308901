"""Creates, replaces and deletes the files that a data directory keeps on other drives.

::

    DIR/disks/NAME.raw -> DRIVE/plasma-SERVER/disks/TOKEN/NAME.raw     and likewise in DIR/snapshots
    DIR/trash/TOKEN    -> a file that is unfinished, or no longer needed
    DIR/moves/TOKEN       keeps that entry of the trash, because a move will continue with it

Each file has its own folder with a random name, so a link can never reach an older file or the wrong drive. A new
file's link begins in the trash, and one rename puts it into use. Another rename returns it there. After a crash at any
point, a file is therefore either in use or in the trash. Nothing is deleted merely because no link leads to it.

All functions block, and raise ``OSError``.
"""

import contextlib
import errno
import os
import re
import secrets
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory

_TARGET: Final = re.compile(r".*/plasma-[^/]+/disks/[0-9a-f]{16}/[^/]+")


def data_path(path: Path) -> Path:
    """Return the file on another drive that ``path`` stands for, or else ``path``. That drive is not accessed."""
    try:
        target = os.readlink(path)
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOENT):
            return path
        raise
    return Path(target) if _TARGET.fullmatch(target) else path


def sidecar(path: Path, suffix: str) -> Path:
    """Return the path of a volume's checksums or change log: beside the link if it is there, or beside the data."""
    return (path if path.with_suffix(suffix).exists() else data_path(path)).with_suffix(suffix)


def remove_sidecars(path: Path, *suffixes: str) -> None:
    """Delete a volume's sidecar files durably. The one in use goes last, so that no stale one takes its place."""
    for file in dict.fromkeys(each.with_suffix(suffix) for each in (data_path(path), path) for suffix in suffixes):
        file.unlink(missing_ok=True)
        with contextlib.suppress(FileNotFoundError):
            sync_directory(file.parent)  # An earlier attempt may have failed between these two calls.


def drive_path(target: Path) -> Path:
    """Return the drive on which the target of a link lies."""
    return target.parents[3]


class Draft(NamedTuple):
    """The path for a new ``file``, and its ``entry`` in the trash. They are equal on the data directory's own drive."""

    entry: Path
    file: Path


class Links:
    """The links in the data directory ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._trash = directory / "trash"
        self.bookmarks = directory / "moves"
        self._held: set[Path] = set()  # the entries of the trash that must not be emptied

    def scan(self) -> dict[Path, Path]:
        """Return the `data_path` of every volume of a replica or of a snapshot."""
        files = {}
        for pattern in ("disks/*.raw", "disks/*.aside-*", "snapshots/*/*.raw"):
            for path in self._directory.glob(pattern):
                files[path] = data_path(path)
        return files

    def recover(self, abandoned: Collection[Path] | None = None) -> None:
        """Take the files that are still in use out of the trash.

        Call this before any link changes, and again with the entries that a worker has ``abandoned`` by ending.
        """
        if entries := [entry for entry in self._trash.glob("*") if abandoned is None or entry in abandoned]:
            in_use = self.scan()
            for directory in {path.parent for path in in_use}:
                sync_directory(directory)  # The previous process may have ended right after a rename.
            for entry in entries:
                if not (entry.is_symlink() or self._is_bookmarked(entry)) or data_path(entry) in in_use.values():
                    entry.unlink()
        self._held.difference_update(abandoned or ())

    def hold(self, entry: Path) -> None:
        """Protect an entry of the trash, which is about to be created, from `empty_trash`."""
        self._held.add(entry)

    def drop_hold(self, entry: Path) -> None:
        """Let `empty_trash` delete an entry again. This does not block."""
        self._held.discard(entry)

    def is_held(self, token: str) -> bool:
        return self._trash / token in self._held

    def begin(self, parent: Path | None, name: str) -> Draft:
        """Reserve a path below a drive's folder ``parent``, or in the data directory. `release` must follow."""
        entry = self._new_entry()
        self.hold(entry)
        if parent is None:
            return Draft(entry, entry)
        draft = Draft(entry, parent / entry.name / name)
        try:
            entry.symlink_to(draft.file)
            sync_directory(self._trash)
            draft.file.parent.mkdir()
            sync_directory(parent)
        except OSError:
            self.release(draft)
            raise
        return draft

    def resume(self, parent: Path | None, token: str, name: str) -> Draft:
        """Like `begin`, but return a draft that has a bookmark. Its file may be missing."""
        self.hold(entry := self._trash / token)
        return Draft(entry, entry if parent is None else parent / token / name)

    def release(self, draft: Draft) -> None:
        """Leave a draft to be deleted, unless it was published. This does not block."""
        self.drop_hold(draft.entry)

    @contextlib.contextmanager
    def drafting(self, parent: Path | None, name: str) -> Iterator[Draft]:
        draft = self.begin(parent, name)
        try:
            yield draft
        finally:
            self.release(draft)

    def publish(self, draft: Draft, path: Path) -> None:
        """Make a draft the file at ``path``, atomically and durably. The file that it replaces goes to the trash."""
        sync_directory(draft.file.parent)
        old_file, old_entry = data_path(path), self._new_entry()
        self.hold(old_entry)  # After an error it stays held, until `recover` has seen which file is in use.
        if old_file != path:
            old_entry.symlink_to(old_file)
            sync_directory(self._trash)
        draft.entry.rename(path)
        sync_directory(path.parent)
        self.drop_hold(old_entry)

    def discard(self, path: Path) -> None:
        """Delete a file if it exists. One on another drive is deleted later, when that drive is available."""
        with contextlib.suppress(FileNotFoundError):
            if data_path(path) == path:
                path.unlink()
            else:
                path.rename(self._new_entry())

    def empty_trash(self, parent: Path | None) -> None:
        """Delete the discarded files below a drive's folder ``parent``, or those in the data directory."""
        for entry in list(self._trash.glob("*")):
            if self._is_bookmarked(entry) or entry.with_suffix("") in self._held:  # A draft may have further files.
                continue
            file = data_path(entry)
            if file == entry and parent is None:
                entry.unlink(missing_ok=True)
            elif file != entry and parent is not None and file.parents[1] == parent:
                sync_directory(self._trash)
                with contextlib.suppress(FileNotFoundError):
                    shutil.rmtree(file.parent)
                sync_directory(parent)  # This fails if the drive is not mounted, so the entry stays.
                entry.unlink()

    def _is_bookmarked(self, entry: Path) -> bool:
        return (self.bookmarks / entry.stem).exists()

    def _new_entry(self) -> Path:
        create_directory_durably(self._trash)
        return self._trash / secrets.token_hex(8)
