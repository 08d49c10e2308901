"""Rolls a volume back to a snapshot by ordinary, replicated writes, so that it may be interrupted and repeated."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup, Writer
from plasmacloud.vmc.storage.builtin.engine.link import ANSWER_S
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.integrity.stored_file import StoredFile
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.shared.chunks import REGION_CHUNKS, Range, runs, sparse_parts

_WINDOW: Final = 8


def restore_volume(
    group: VolumeGroup,
    writer: Writer,
    volume: Volume,
    source: Path,
    checkpoint: int,
    progress: Callable[[int], None],
    stored: StoredFiles | None = None,
) -> None:
    """Make a volume equal to ``source``, padded with zeros. ``progress`` gets a percentage. Raises ``OSError``.

    If the volume knows the snapshot's ``checkpoint``, only the chunks written since are copied.
    """
    window, errors = threading.Semaphore(_WINDOW), []

    def done(error: int) -> None:
        if error:
            errors.append(error)
        window.release()

    def take_turn() -> None:
        if not window.acquire(timeout=ANSWER_S):
            raise TimeoutError("a secondary replica does not respond")
        if errors:
            raise OSError(errors[0], os.strerror(errors[0]))

    with _open(source, stored) as file:
        for percent, (offset, length) in _ranges(volume, file, checkpoint):
            for part in sparse_parts(offset, file.read(offset, length)):
                take_turn()
                group.write(writer, volume, *part, done)
            progress(percent)
    for _ in range(_WINDOW):
        take_turn()
    group.flush_and_wait(volume)


def verify_source(writer: Writer, volume: Volume, source: Path, checkpoint: int, stored: StoredFiles | None) -> None:
    """Read and repair what `restore_volume` will copy, so that damage is found before anything is overwritten."""
    with _open(source, stored) as file:
        for _, (offset, length) in _ranges(volume, file, checkpoint):
            if writer.closed:
                raise ConnectionAbortedError("the rollback was interrupted")
            file.read(offset, length)


def _open(source: Path, stored: StoredFiles | None) -> AbstractContextManager[StoredFile]:
    return (stored or StoredFiles(source.parent)).open(source)


def _ranges(volume: Volume, file: StoredFile, checkpoint: int) -> Iterator[tuple[int, Range]]:
    """Yield the ranges in which the volume may differ from the snapshot, each with the percentage done before it."""
    since = checkpoint if checkpoint in volume.checkpoints() else 0
    damaged: dict[int, list[int]] = {}
    for chunk in volume.damage.unrepaired.copy():
        damaged.setdefault(chunk // REGION_CHUNKS, []).append(chunk)
    regions = sorted({*volume.regions(since), *damaged, *(() if since else file.regions())})
    for index, region in enumerate(regions):
        chunks = {*volume.chunks(since, region), *damaged.get(region, ()), *(() if since else file.data_chunks(region))}
        for run in runs(sorted(chunks), volume.size_bytes):
            yield 100 * index // len(regions), run
