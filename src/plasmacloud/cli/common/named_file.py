"""Writing to user-specified paths without replacing pipes, devices or symlinks."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.files.scratch import scratch_root


@contextmanager
def private_file(target: Path) -> Iterator[BinaryIO]:
    """Write ``target`` atomically and durably, readable only by its owner.

    The yielded file is also readable. It is renamed to ``target`` when the block exits without an error. If ``target``
    is a pipe or a device, the data is copied into it at that point instead. Symlinks are followed. Raises
    `StorageError` for any `OSError`, including one raised inside the block.
    """
    try:
        if target.exists() and not target.is_file():
            with tempfile.NamedTemporaryFile("w+b", dir=scratch_root()) as draft:
                yield draft  # type: ignore[misc]  # typeshed has a class of its own for it
                draft.seek(0)
                with open(os.open(target, os.O_WRONLY | os.O_CLOEXEC), "wb") as output:
                    shutil.copyfileobj(draft, output)
            return
        target = target.resolve()
        part = target.with_name(target.name + ".part")
        part.unlink(missing_ok=True)  # a leftover file may be world-readable
        try:
            with open(part, "x+b", opener=lambda path, flags: os.open(path, flags, 0o600)) as output:
                yield output
                output.flush()
                os.fsync(output.fileno())
            os.replace(part, target)
            sync_directory(target.parent)
        finally:
            part.unlink(missing_ok=True)
    except OSError as error:
        raise StorageError(f"cannot write {target}: {error.strerror or error}") from error


def write_page(target: Path, text: str) -> None:
    """Write a text file with default permissions, so that others can read it. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot write {target}"):
        target.write_text(text, encoding="utf-8")


def is_standard_output(target: Path) -> bool:
    """Return whether ``target`` is standard output, where the command's messages would corrupt a backup."""
    try:
        return target.exists() and os.path.samestat(target.stat(), os.fstat(1))
    except OSError:
        return False
