"""Scales the product's limits down, so that the tiny disks of a short run overflow its pages, lists and queues.

Each seed draws its own values, because a small limit can also hide the path that a larger one takes.
"""

import importlib
import sys

from plasmacloud.sim.kernel import Kernel

_KIB = 1 << 10
_UNCHANGED = None
_STORAGE = "vmc.storage.builtin"
_CHOICES: dict[str, tuple[float | None, ...]] = {
    f"{_STORAGE}.replication.survey.DEFERRED_REGIONS": (1,),
    f"{_STORAGE}.replication.survey._REGIONS_PER_QUESTION": (1, _UNCHANGED),
    f"{_STORAGE}.replication.resync.LEG_BLOCKS": (16,),
    f"{_STORAGE}.replication.resync.SCATTERED_REGIONS": (2, _UNCHANGED, _UNCHANGED),
    f"{_STORAGE}.replication.staged_resync.LISTED_BLOCKS": (32,),
    f"{_STORAGE}.replication.staged_resync._LEG_BYTES": (64 * _KIB, _UNCHANGED),
    f"{_STORAGE}.engine.recent_writes._JOURNAL_RANGES": (4, _UNCHANGED),
    f"{_STORAGE}.engine.recent_writes._SAVED_RANGES": (16, _UNCHANGED, _UNCHANGED),
    f"{_STORAGE}.engine.change_log._KEPT": (2, 2, _UNCHANGED),  # A restore in place needs two.
    f"{_STORAGE}.engine.change_log._BUSY_REGIONS": (2, _UNCHANGED, _UNCHANGED),
    f"{_STORAGE}.engine.change_log._SCATTERED_REGIONS": (2, _UNCHANGED, _UNCHANGED),
    f"{_STORAGE}.engine.volume_file._PERIOD_S": (22.0, _UNCHANGED),
    f"{_STORAGE}.processes.local_disks._CHECKPOINT_S": (20.0, _UNCHANGED),
    f"{_STORAGE}.disk.moments._PAGE_EXTENTS": (2, _UNCHANGED),
    f"{_STORAGE}.drives.move._SYNC_BYTES": (64 * _KIB,),
    f"{_STORAGE}.sites.sender._CHECKPOINT_S": (15.0, _UNCHANGED),
    f"{_STORAGE}.sites.journal._APPLY_STEP_BYTES": (64 * _KIB, _UNCHANGED),
    f"{_STORAGE}.images.server._COPIES_AT_ONCE": (1, _UNCHANGED),
    f"{_STORAGE}.snapshots.follower._FETCHES_AT_ONCE": (1, _UNCHANGED),
    "vmc.storage.shared.disks.copy_schedule.REPAIRS_AT_ONCE": (1, 1, _UNCHANGED),
    "vmc.storage.shared.disks.copy_schedule._MOVES_AT_ONCE": (1, _UNCHANGED),
    "vmc.storage.shared.chunks.RUN_CHUNKS": (1, 2, _UNCHANGED),
    "vmc.storage.shared.images.rounds.PAGE_CHUNKS": (2, 4),
    "vmc.storage.shared.images.session._EXTENTS_PER_ANSWER": (2, _UNCHANGED),
    "vmc.storage.shared.images.volume_io.SYNC_BYTES": (16 * _KIB, 64 * _KIB),
    "backup.services.feeder._AHEAD_BYTES": (4 * _KIB, 4 * _KIB, 32 * _KIB, _UNCHANGED),
    "backup.services.feeder._WANTED_AT_ONCE": (1, 2, _UNCHANGED),
    "backup.chunks.references._DELETES_AT_ONCE": (1, _UNCHANGED),
    "backup.chunks.volume_writer._REGIONS_AT_ONCE": (1, _UNCHANGED),
    "backup.chunks.manifest.CHUNK_BYTES": (32 * _KIB, 128 * _KIB),
    "backup.chunks.codec.FRAME_BYTES": (4 * _KIB, 16 * _KIB),
    "backup.chunks.pages.SMALLEST_REGION_BYTES": (64 * _KIB, 64 * _KIB, _UNCHANGED),
    "backup.chunks.manifest.VERIFY_EVERY_NS": (20 * 10**9, _UNCHANGED, _UNCHANGED),
    "backup.chunks.reader.CHUNKS_AT_ONCE": (1, 4),  # The real value depends on the number of CPUs.
    "backup.chunks.volume_writer._LISTED_BYTES": (128 << 20, _UNCHANGED),  # It must be a multiple of a region.
    "backup.chunks.volume_writer._TRIM_BYTES": (64 * _KIB, _UNCHANGED),
}
_MODULES = {path: importlib.import_module(f"plasmacloud.{path.rpartition('.')[0]}") for path in _CHOICES}


def scale_down(kernel: Kernel) -> None:
    """Replace the limits until the run ends, also in the modules that have imported them by name."""
    modules = [module for name, module in sys.modules.items() if name.startswith("plasmacloud.")]
    for path, choices in _CHOICES.items():
        name, scaled = path.rpartition(".")[2], kernel.rng_for(path).choice(choices)
        if scaled not in (_UNCHANGED, real := getattr(_MODULES[path], name)):
            for module in [each for each in modules if vars(each).get(name) is real]:
                kernel.patch(module, name, scaled)
