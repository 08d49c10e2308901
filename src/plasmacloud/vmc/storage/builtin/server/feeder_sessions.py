"""Serves the feeders of live restores, and describes those restores for the server's record.

Each disk has one feeder at a time, until that resigns or falls silent. This only saves work: several would be safe.
"""

import time
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.vmc.model.live_restores import RestoreProgress
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.engine.arrivals import LOADING
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.images import feeding
from plasmacloud.vmc.storage.shared.images.protocol import (
    Answer,
    DiskNotHere,
    FeedDisk,
    FeederNotNeeded,
    ImageRefused,
    kind_of,
)
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.workers import in_thread

_SILENT_S: Final = 5.0
_NO_FEEDER: Final = "no machine that can read the backup is sending it"
_NO_MAP: Final = "its primary replica cannot load the list of the blocks that have arrived"


class FeederSessions:
    """Answers `FeedDisk` for the ``disks`` of one server."""

    def __init__(self, disks: Mapping[str, DiskHandle]) -> None:
        self._disks = disks
        self._restores: dict[str, tuple[RestoreProgress, float]] = {}  # by disk, with the time of the last report
        self._unfed: set[str] = set()  # the disks whose problem is only that no feeder reports

    def describe(self) -> dict[str, RestoreProgress]:
        """Return the value of `DiskServer.restores`."""
        now, earlier, self._restores = time.monotonic(), self._restores, {}
        for name, disk in self._disks.items():
            if rollback := disk.replica_state().live_restore:
                progress, heard_at = earlier.get(name, (None, now))
                if progress is None or progress.rollback != rollback:
                    progress, heard_at = RestoreProgress(rollback=rollback), now
                elif now > heard_at + failure_timeout_s(_SILENT_S):
                    progress = replace(progress, feeder="", problem=_NO_MAP if rollback == LOADING else _NO_FEEDER)
                    self._unfed.add(name)
                self._restores[name] = progress, heard_at
        self._unfed &= self._restores.keys()
        return {name: progress for name, (progress, _) in self._restores.items()}

    async def serve(self, request: FeedDisk, session: Session) -> None:
        if (disk := self._disks.get(request.disk)) is None or not await disk.run(_is_primary):
            raise DiskNotHere
        await session.respond(Answer())
        while True:
            frame = await session.receive_frame(feeding.MAX_FRAME_BYTES)
            try:
                call = msgspec.msgpack.decode(frame, type=feeding.Call)
                if isinstance(call, feeding.Poll):
                    self._note(request, call)
                reply = await disk.run(_call, request.rollback, call)
            except (PlasmaError, OSError, msgspec.MsgspecError) as error:
                problem = getattr(error, "strerror", None) or str(error) or "timeout"
                reply = feeding.Reply(problem=problem, kind=kind_of(error))
            frame = msgspec.msgpack.encode(reply)
            await session.send(len(frame).to_bytes(4) + frame)

    def _note(self, request: FeedDisk, poll: feeding.Poll) -> None:
        before, _ = self._restores.get(request.disk, (None, 0.0))
        if before is None or before.rollback != request.rollback or before.feeder not in ("", request.feeder):
            raise FeederNotNeeded
        if poll.resigns:
            progress = replace(before, feeder="", problem=f"{request.feeder}: {poll.problem}")
        else:
            is_resolved = poll.done_bytes > before.done_bytes or request.disk in self._unfed
            problem, done_bytes = (
                poll.problem or ("" if is_resolved else before.problem),
                max(before.done_bytes, poll.done_bytes),
            )
            progress = replace(before, feeder=request.feeder, problem=problem, done_bytes=done_bytes)
        self._unfed.discard(request.disk)
        self._restores[request.disk] = (
            replace(progress, total_bytes=poll.total_bytes or before.total_bytes),
            time.monotonic(),
        )


# The following functions run in the process of the disk.


async def _is_primary(disk: Disk) -> bool:
    return disk.is_primary_in(await disk.pool.term_of(disk.name))


async def _call(disk: Disk, rollback: str, call: feeding.Call) -> feeding.Reply:
    arrivals = disk.replica.arrivals
    if arrivals is None or arrivals.closed or arrivals.state != rollback:
        raise FeederNotNeeded
    match call:
        case feeding.Poll(resigns=False):
            arrivals.lost = call.lost
            return feeding.Reply(wanted=await in_thread(arrivals.wanted, call.known))
        case feeding.ListMissing(name, offset, end, is_empty):
            missing, end = await in_thread(arrivals.list_missing, name, offset, end, is_empty=is_empty)
            return feeding.Reply(missing=missing, end=end)
        case feeding.Fill(name, ranges, data, is_wanted):
            if data and (volume := disk.replica.files.group.volumes.get(name)):
                free_bytes, reserve_bytes = await in_thread(reserve.space, volume.path)
                if free_bytes - len(data) < (reserve_bytes // 2 if is_wanted else reserve_bytes):
                    raise ImageRefused("the primary replica's drive is too full for the rest of the backup")
            await in_thread(arrivals.fill, name, ranges, data)
    return feeding.Reply()
