"""Files under names that the user gave. A pipe, a device or a link there stays what it is."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from plasmacloud.base.errors import ConfigError, StorageError


@contextmanager
def private_file(target: Path) -> Iterator[BinaryIO]:
    """For a backup: whole or not at all, and readable by its owner only.

    The file may be read again while it is filled. It takes the name ``target``, durably, when the block ends well.

    What is no file, such as a pipe or a device, is written to then, and not replaced; of a link, what it leads to.
    Raises `StorageError` where a file cannot be written, inside the block, too.
    """
    try:
        if target.exists() and not target.is_file():
            with tempfile.NamedTemporaryFile("w+b") as draft:
                yield draft  # type: ignore[misc]  # typeshed has a class of its own for it
                draft.seek(0)
                with open(os.open(target, os.O_WRONLY | os.O_CLOEXEC), "wb") as output:
                    shutil.copyfileobj(draft, output)
            return
        target = target.resolve()
        part = target.with_name(target.name + ".part")
        part.unlink(missing_ok=True)  # it may be everybody's to read
        try:
            with open(part, "x+b", opener=lambda path, flags: os.open(path, flags, 0o600)) as output:
                yield output
                output.flush()
                os.fsync(output.fileno())
            os.replace(part, target)
            _sync_directory(target.parent)
        finally:
            part.unlink(missing_ok=True)
    except OSError as error:
        raise StorageError(f"cannot write {target}: {error.strerror or error}") from error


def write_page(target: Path, text: str) -> None:
    """For people to look at, who may be others. Raises `ConfigError`."""
    try:
        target.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write {target}: {error.strerror}") from error


def is_standard_output(target: Path) -> bool:
    """Whether the command's own words would land in the backup."""
    try:
        return target.exists() and os.path.samestat(target.stat(), os.fstat(1))
    except OSError:
        return False


def _sync_directory(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
