"""Places the pieces of stripes on disks.

All pieces for one disk in one loop iteration go in one call, or two so that small pieces do not wait for large ones.
"""

import asyncio
import time
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.zones import crowding
from plasmacloud.lightningstor.data import stripes
from plasmacloud.lightningstor.data.peers import ANSWER_S, DiskPeers
from plasmacloud.lightningstor.data.piece_files import SMALL_BYTES, NewPiece
from plasmacloud.lightningstor.data.stripes import DATA_SHARDS, piece_checksum
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import ObjectDisk
from plasmacloud.rpc.bulk import Bytes

_OTHER_DISKS_S: Final = 25.0
"""After this long, a piece that a disk failed to write is no longer retried on another disk."""
_CALL_PIECES: Final = 64
_CALL_BYTES: Final = 4 << 20


class _Stripe:
    """A stripe being written.

    ``taken`` maps the servers that have a piece of it, or are being sent one, to their zones. ``written`` has the zone
    of each piece that is on disk. An acknowledgement takes ``needed`` pieces, and a read takes ``to_read``.
    """

    __slots__ = ("durable", "needed", "pieces", "taken", "to_read", "unsettled", "until_s", "untried", "written")

    def __init__(
        self, durable: asyncio.Future[S3Error | None], pieces: int, needed: int, to_read: int, disks: list[ObjectDisk]
    ) -> None:
        self.durable = durable
        self.pieces, self.unsettled, self.needed, self.to_read = pieces, pieces, needed, to_read
        self.untried, self.taken, self.written = disks, dict[str, str](), list[str]()
        self.until_s = time.monotonic() + _OTHER_DISKS_S

    def next_disk(self) -> ObjectDisk | None:
        candidates = (disk for disk in self.untried if disk.server not in self.taken)
        best = next(candidates, None)
        if best is None:
            return None
        if crowding(best.zone, self.taken.values()):
            best = min((best, *candidates), key=lambda disk: crowding(disk.zone, self.taken.values()))
        self.taken[best.server] = best.zone
        self.untried.remove(best)
        return best


_Placed = tuple[_Stripe, NewPiece]


class StripeWriter:
    """Writes stripes to disks. ``short_writes`` counts those that were acknowledged with pieces missing."""

    def __init__(self, peers: DiskPeers, copies: int) -> None:
        self.short_writes = 0
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        self.copies = copies
        self._queued: dict[tuple[ObjectDisk, bool], list[_Placed]] = {}
        self._queued_stripes = self._queued_bytes = 0
        self._calls: set[asyncio.Task[None]] = set()

    @property
    def is_busy(self) -> bool:
        """Whether more is in flight than the last copy of one stripe."""
        return bool(self._queued) or len(self._calls) > 1

    def write(self, name: bytes, parts: list[Bytes], *, coded: bool) -> asyncio.Future[S3Error | None]:
        """Start writing a stripe, and return a future of None or the error.

        It resolves within 40 s, once enough pieces are on disk or that has become impossible. The rest are still
        written.
        """
        length = sum(map(len, parts))
        data = b"".join(parts) if coded or length <= SMALL_BYTES else self._peers.memory.join(parts, length)
        if coded:
            pieces = [_piece(name + bytes([shard]), each) for shard, each in enumerate(stripes.encode(data))]
        else:
            pieces = [_piece(name + b"\0", data)] * self.copies
        needed = DATA_SHARDS + 1 if coded else self.copies // 2 + 1
        to_read = DATA_SHARDS if coded else 1
        stripe = _Stripe(self._loop.create_future(), len(pieces), needed, to_read, self._peers.layout.writable(name))
        for piece in pieces:
            self._place(stripe, piece, "no other machine is online with free space")
        self._queued_stripes += 1
        self._queued_bytes += length
        if self._queued_stripes >= _CALL_PIECES or self._queued_bytes >= _CALL_BYTES:
            self._flush()
        return stripe.durable

    async def close(self) -> None:
        """Wait briefly for the writes in flight, then cancel them."""
        self._flush()
        if self._calls:
            await asyncio.wait(self._calls, timeout=1.0)
        self._queued = {}
        await cancel_all(*self._calls)

    def _place(self, stripe: _Stripe, piece: NewPiece, problem: str) -> None:
        """Queue a piece for the best remaining disk on a server that has no other piece of the stripe."""
        if (disk := stripe.next_disk()) is None:
            self._settle(stripe, problem)
            return
        if not self._queued:
            self._loop.call_soon(self._flush)
        self._queued.setdefault((disk, len(piece[2]) > SMALL_BYTES), []).append((stripe, piece))

    def _flush(self) -> None:
        queued, self._queued = self._queued, {}
        self._queued_stripes = self._queued_bytes = 0
        for (disk, _), placed in queued.items():
            for at in range(0, len(placed), _CALL_PIECES):
                call = asyncio.create_task(self._call(disk, placed[at : at + _CALL_PIECES]))
                self._calls.add(call)
                call.add_done_callback(self._calls.discard)

    async def _call(self, disk: ObjectDisk, placed: list[_Placed]) -> None:
        """Write pieces to one disk. A late call is not cancelled, so that a hung disk keeps counting its backlog."""
        timer = self._loop.call_later(
            ANSWER_S, self._place_elsewhere, disk, placed, f"{disk.server} did not write the data in time"
        )
        try:
            await self._peers.put(disk, [piece for _, piece in placed])
        except PlasmaError as error:
            self._place_elsewhere(disk, placed, str(error) or "the write failed")
        timer.cancel()
        for stripe, _ in placed:
            self._settle(stripe, "", disk.zone)

    def _place_elsewhere(self, disk: ObjectDisk, placed: list[_Placed], problem: str) -> None:
        """Retry the pieces on other disks while time remains. Clears ``placed``."""
        for stripe, piece in placed:
            del stripe.taken[disk.server]
            if time.monotonic() < stripe.until_s:
                self._place(stripe, piece, problem)
            else:
                self._settle(stripe, problem)
        placed.clear()

    def _settle(self, stripe: _Stripe, problem: str, zone: str = "") -> None:
        """Record that one piece was written in ``zone``, or has failed permanently if ``problem`` is set.

        The nearest disks answer first, so a majority alone could be lost with one zone. Such a stripe waits for its
        other pieces. If they fail, it is acknowledged all the same, and the healer is called.
        """
        stripe.unsettled -= 1
        if not problem:
            stripe.written.append(zone)
        written, exposed = len(stripe.written), self._peers.layout.depends_on_a_zone(stripe.written, stripe.to_read)
        if not stripe.unsettled and written >= stripe.needed and (written < stripe.pieces or exposed):
            self.short_writes += 1
        if stripe.durable.done():
            return
        if written >= stripe.needed and not (exposed and stripe.unsettled):
            stripe.durable.set_result(None)
        elif written + stripe.unsettled < stripe.needed:
            code = "ServiceUnavailable" if all(self._peers.layout.free_bytes.values()) else "InsufficientStorage"
            stripe.durable.set_result(S3Error(code, f"written to fewer than {stripe.needed} machines: {problem}"))


def _piece(name: bytes, data: Bytes) -> NewPiece:
    return name, piece_checksum(name, data), data
