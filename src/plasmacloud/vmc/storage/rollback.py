"""Rolls a volume back to a snapshot by ordinary, replicated writes, so that it may be interrupted and repeated."""

import io
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.vmc.storage.engine.chunks import REGION_BYTES, chunks_of, extents, read_at, runs, sparse_parts
from plasmacloud.vmc.storage.engine.group import VolumeGroup, Writer
from plasmacloud.vmc.storage.engine.link import ANSWER_S
from plasmacloud.vmc.storage.engine.volume import Volume

_WINDOW: Final = 8


def restore_volume(
    group: VolumeGroup, writer: Writer, volume: Volume, source: Path, checkpoint: int, progress: Callable[[int], None]
) -> None:
    """Make a volume equal to ``source``, padded with zeros. ``progress`` gets a percentage. Raises ``OSError``.

    If the volume knows the snapshot's ``checkpoint``, only the chunks written since are copied.
    """
    since = checkpoint if checkpoint in volume.checkpoints() else 0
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

    with io.FileIO(source) as file:
        regions = volume.regions(since) if since else range(-(-volume.size_bytes // REGION_BYTES))
        for index, region in enumerate(regions):
            chunks = set(volume.chunks(since, region))
            if not since:
                allocated = extents(file.fileno(), region * REGION_BYTES, (region + 1) * REGION_BYTES)
                chunks.update(chunk for each in allocated for chunk in chunks_of(*each))
            for offset, length in runs(sorted(chunks), volume.size_bytes):
                for part in sparse_parts(offset, read_at(file.fileno(), offset, length)):
                    take_turn()
                    group.write(writer, volume, *part, done)
            progress(100 * (index + 1) // len(regions))
    for _ in range(_WINDOW):
        take_turn()
    group.flush_and_wait(volume)
