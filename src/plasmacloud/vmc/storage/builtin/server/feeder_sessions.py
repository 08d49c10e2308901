"""Serves the feeders of live restores, and describes those restores for the server's record."""

import time
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.live_restores import RestoreProgress
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.builtin.server.feeder_claim import FeederClaim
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


class FeederSessions:
    """Answers `FeedDisk` for the ``disks`` of one server."""

    def __init__(self, disks: Mapping[str, DiskHandle]) -> None:
        self._disks = disks
        self._claims: dict[str, FeederClaim] = {}  # by disk

    def describe(self) -> dict[str, RestoreProgress]:
        """Return the value of `DiskServer.restores`."""
        now_s, earlier, self._claims = time.monotonic(), self._claims, {}
        for name, disk in self._disks.items():
            if rollback := disk.replica_state().live_restore:
                claim = earlier.get(name)
                self._claims[name] = claim if claim and claim.rollback == rollback else FeederClaim(rollback, now_s)
        return {name: claim.describe(now_s) for name, claim in self._claims.items()}

    async def serve(self, request: FeedDisk, session: Session) -> None:
        if (disk := self._disks.get(request.disk)) is None or not await disk.run(_is_primary):
            raise DiskNotHere
        await session.respond(Answer())
        while True:
            frame = await session.receive_frame(feeding.MAX_FRAME_BYTES)
            try:
                call = msgspec.msgpack.decode(frame, type=feeding.Call)
                if isinstance(call, feeding.Poll):
                    call = self._note(request, call)
                reply = await disk.run(_call, request.rollback, call)
            except (PlasmaError, OSError, msgspec.MsgspecError) as error:
                problem = getattr(error, "strerror", None) or str(error) or "timeout"
                reply = feeding.Reply(problem=problem, kind=kind_of(error))
            frame = msgspec.msgpack.encode(reply)
            await session.send(len(frame).to_bytes(4) + frame)

    def _note(self, request: FeedDisk, poll: feeding.Poll) -> feeding.Poll:
        """Return the poll with the ranges that are lost for all machines."""
        if (claim := self._claims.get(request.disk)) is None or claim.rollback != request.rollback:
            raise FeederNotNeeded
        claim.note(request.feeder, poll, time.monotonic())
        return replace(poll, lost=claim.lost)


# The following functions run in the process of the disk.


async def _is_primary(disk: Disk) -> bool:
    return disk.is_primary_in(await disk.pool.term_of(disk.name))


async def _call(disk: Disk, rollback: str, call: feeding.Call) -> feeding.Reply:
    arrivals = disk.replica.arrivals
    if arrivals is None or arrivals.closed or arrivals.state != rollback:
        raise FeederNotNeeded
    match call:
        case feeding.Poll():
            arrivals.lost = call.lost
            return feeding.Reply(wanted=[] if call.resigns else await in_thread(arrivals.wanted, call.known))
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
