"""Rolls a volume back to a snapshot by ordinary, replicated writes, so that it may be interrupted and repeated."""

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_size
from plasmacloud.vmc.storage.builtin.engine.activity import Writer
from plasmacloud.vmc.storage.builtin.engine.answer import ANSWER_S
from plasmacloud.vmc.storage.builtin.engine.fingerprint import fingerprint
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.crc_file import provenance_of
from plasmacloud.vmc.storage.builtin.integrity.stored_file import StoredFile
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.replication.verification import mark_all
from plasmacloud.vmc.storage.shared.block_crcs import bad_blocks
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_CHUNKS, RUN_CHUNKS, Range, runs, sparse_parts
from plasmacloud.vmc.storage.shared.images.protocol import DISK_CHANGED
from plasmacloud.vmc.storage.shared.images.volume_io import split_extents

_WINDOW: Final = 8
_REPORT_BYTES: Final = 4 << 30


def restore_volume(
    group: VolumeGroup,
    writer: Writer,
    volume: Volume,
    source: Path,
    changes: int | BlockSet,
    progress: Callable[[int, int], None],
    stored: StoredFiles,
) -> None:
    """Make a volume equal to ``source``, padded with zeros. Raises ``OSError``.

    ``progress`` gets the percentage that is done, and the bytes of the last step.
    ``changes`` limits the copy: it is a patch's mask, or the snapshot's checkpoint, which the volume may know.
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

    if (inherited := provenance_of(source)) > volume.provenance:
        mark_all(group, volume, group.links(volume), inherited)
    with stored.open(source) as file:
        for percent, (offset, length) in _ranges(volume, file, changes):
            piece = file.read_piece(offset, length)
            if not piece.is_intact and bad_blocks(offset, piece.data, piece.crcs):
                group.write_blocks(writer, volume, offset, piece.data, piece.crcs)
            else:
                for part in sparse_parts(offset, piece.data):
                    take_turn()
                    group.write(writer, volume, *part, done)
            progress(percent, length)
    for _ in range(_WINDOW):
        take_turn()
    group.flush_and_wait(volume)


def describe_progress(percent: int, copied_bytes: int) -> str:
    """Return a message that changes rarely, because it is stored, but often enough to show that a large disk moves."""
    copied_bytes -= copied_bytes % _REPORT_BYTES
    amount = f", {format_size(copied_bytes)} copied" if copied_bytes else ""
    return f"rolling back to the snapshot: {percent // 10 * 10} %{amount}"


def read_mask(volume: Volume, source: Path, checkpoint: int, stored: StoredFiles, expected: str) -> BlockSet:
    """Return the mask of a patch. Raises `PlasmaError` unless this replica has the data to which it applies.

    The checkpoint proves that. A replica that has lost it, or never had it, needs the ``expected`` fingerprint.
    """
    with stored.open(source) as file:
        mask = BlockSet.decode(file.read(0, file.size_bytes), CHUNK_BYTES)
    if checkpoint and checkpoint not in volume.checkpoints() and fingerprint(volume, mask) != expected:
        raise PlasmaError(f"{DISK_CHANGED}; repeat the restore")
    return mask


def _ranges(volume: Volume, file: StoredFile, changes: int | BlockSet) -> Iterator[tuple[int, Range]]:
    """Yield the ranges in which the volume may differ from the snapshot, each with the percentage done before it."""
    if isinstance(changes, BlockSet):
        done_bytes, total_bytes = 0, len(changes) * CHUNK_BYTES
        for run in split_extents(changes.within(0, volume.size_bytes), RUN_CHUNKS * CHUNK_BYTES):
            yield 100 * done_bytes // total_bytes, run
            done_bytes += run[1]
        return
    # Unverified data may be damaged where nothing was written.
    since = changes if changes in volume.checkpoints() and not volume.provenance else 0
    damaged: dict[int, list[int]] = {}
    for chunk in volume.damage.unrepaired.copy():
        damaged.setdefault(chunk // REGION_CHUNKS, []).append(chunk)
    regions = sorted({*volume.regions(since), *damaged, *(() if since else file.regions())})
    for index, region in enumerate(regions):
        chunks = {*volume.chunks(since, region), *damaged.get(region, ()), *(() if since else file.data_chunks(region))}
        for run in runs(sorted(chunks), volume.size_bytes):
            yield 100 * index // len(regions), run
