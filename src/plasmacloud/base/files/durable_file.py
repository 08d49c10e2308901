"""Atomic, durable file writes: after a power cut a file is either complete or absent."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


def write_durably(path: Path, data: bytes | memoryview, *, mode: int = 0o600) -> None:
    """Atomically and durably replace ``path`` with ``data``. Raises `OSError`."""
    with durable_file(path, mode=mode) as file:
        file.write(data)


@contextlib.contextmanager
def durable_file(path: Path, *, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically and durably replaces ``path`` when the block ends."""
    draft = path.with_name(f"{path.name}.{os.urandom(4).hex()}.tmp")
    try:
        with open(draft, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            os.fdatasync(file.fileno())
        draft.rename(path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def create_directory_durably(path: Path, *, mode: int = 0o777) -> None:
    """Create a directory and its missing parents so that they survive a power cut. Raises `OSError`."""
    missing = [directory for directory in (path, *path.parents) if not directory.exists()]
    path.mkdir(mode=mode, parents=True, exist_ok=True)
    for directory in missing:
        sync_directory(directory.parent)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk. Raises `OSError`."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
