"""A standby's journal, which makes a round atomic across all volumes.

The journal is a volume of the disk, and everything here is an ordinary replicated write or flush. Whichever replica
is the primary after a crash therefore has a usable journal::

    0 and 1 MiB   two slots for the `Header`, which are written in turn; the valid one with the higher number counts
    2 MiB         the parts of one round

A round takes four steps, and each is flushed before the next begins:

1. Append the parts. The volumes still hold the previous round. After an interruption, see `kept_parts`.
2. Write a header that names the parts. This is the commit.
3. Apply the parts. After a crash they are applied again, which has the same result.
4. Write a header without parts. Only then may the next round overwrite them.
"""

import contextlib
import errno
import os
import struct
import threading
import zlib
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.site_roles import JOURNAL
from plasmacloud.vmc.storage.builtin.engine.activity import Writer
from plasmacloud.vmc.storage.builtin.engine.answer import ANSWER_S, Answer
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.moment import Moment
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.sites.parts import Write, split_bad, unpack
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, REGION_BYTES
from plasmacloud.vmc.storage.shared.images.rounds import MAX_FRAME_BYTES, Contents, Copied, Part
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.page_cache import DropBehind

_SLOT_BYTES: Final = 1 << 20
_PARTS_AT: Final = 2 * _SLOT_BYTES
_APPLY_STEP_BYTES = 1 << 30
_PREFIX: Final = struct.Struct("<II")
"""The length and the CRC-32 of a record."""


class Header(msgspec.Struct, frozen=True):
    number: int = 0
    term: str = ""  # `SiteLink.term`
    contents: Contents = Contents()
    parts_end: int = 0  # where the committed parts end, or 0 once they are applied
    sealed: bool = False  # the VM is promoted, so a guest may have written to the volumes
    applied_end: int = 0  # the committed parts before this position are durably applied
    copied: dict[str, Copied] = {}  # by uncommitted volume


class Journal:
    """The journal of a disk on its primary replica. Methods block, and raise ``OSError``."""

    def __init__(self, group: VolumeGroup, writer: Writer) -> None:
        self._group, self._writer = group, writer
        self._volume = group.volumes[JOURNAL]
        self._end = _PARTS_AT
        self._caches: dict[Volume, DropBehind] = {}  # until the next flush
        self.header = Header()

    def recover(self) -> None:
        """Complete a committed round. `keep` or `discard` must follow before any `append`."""
        self.flush(self._volume)  # A process that has crashed may have left a header that is not durable yet.
        self.header, self._end = _read_header(self._volume), self._volume.size_bytes
        if self.header.parts_end:
            self._apply()

    def keep(self, accept: Callable[[int, Part], bool]) -> None:
        """Keep the uncommitted parts, up to the first one that is damaged or that ``accept`` refuses."""
        position = _PARTS_AT
        with contextlib.suppress(OSError):
            while position < self._end:
                self.check_open()
                part, following = self.read_part(position)
                if not accept(position, part):
                    break
                position = following
        self.discard(position)

    def read_part(self, position: int) -> tuple[Part, int]:
        """Return a part, and the position of the next one."""
        payload = _read_record(self._volume, position)
        try:
            return msgspec.msgpack.decode(payload, type=Part), position + _padded_bytes(payload)
        except msgspec.MsgspecError:
            raise OSError(errno.EIO, "the journal of the standby is damaged") from None

    def append(self, part: Part) -> None:
        record = _encode(part)
        if self._end + len(record) > self._volume.size_bytes:
            self.check_open()
            self._group.grow(self._volume, 2 * self._volume.size_bytes)
        self.write(self._volume, [(self._end, len(record), record)])
        self._end += len(record)

    def commit(self, contents: Contents) -> None:
        self.flush(self._volume)
        self.save(replace(self.header, contents=contents, parts_end=self._end, copied={}))
        self._apply()

    def discard(self, start: int = _PARTS_AT) -> None:
        """Free the space of parts that are applied, or that will never be committed."""
        for offset in range(start, self._end, REGION_BYTES):
            self.write(self._volume, [(offset, min(REGION_BYTES, self._end - offset), None)])
        self._end = start

    def save(self, header: Header) -> None:
        header = replace(header, number=self.header.number + 1)
        if len(record := _encode(header)) > _SLOT_BYTES:
            raise OSError(errno.EFBIG, "the definition of the VM is too large")
        self.write(self._volume, [(header.number % 2 * _SLOT_BYTES, len(record), record)])
        self.flush(self._volume)
        self.header = header

    def _apply(self) -> None:
        position, end = max(_PARTS_AT, self.header.applied_end), self.header.parts_end
        while self.header.parts_end:
            step_end, written = min(end, position + _APPLY_STEP_BYTES), dict[str, Volume]()
            while position < step_end:
                part, position = self.read_part(position)
                volume = written[part.volume] = self._group.volumes[part.volume]
                self.write(volume, unpack(part.data, volume.size_bytes))
            for volume in written.values():
                self.flush(volume)
            applied_end, parts_end = (position, end) if position < end else (0, 0)
            self.save(replace(self.header, applied_end=applied_end, parts_end=parts_end))
        self.discard()

    def write(self, volume: Volume, writes: Sequence[Write]) -> None:
        """Write to all replicas, and wait for them. Bad blocks are written last."""
        self._write_intact(volume, [each for each in writes if not split_bad(each)])
        for write in writes:
            if bad := split_bad(write):
                self._group.write_blocks(self._writer, volume, write[0], bad[0][: volume.size_bytes - write[0]], bad[1])

    def _write_intact(self, volume: Volume, writes: Sequence[Write]) -> None:
        if writes and writes[0][2]:
            self._caches.setdefault(volume, DropBehind(volume.file())).visit(*writes[0][:2])
        answer = Answer()
        batch = [(wire.WRITE if data else wire.WRITE_ZEROES, 0, at, length, data) for at, length, data in writes]
        self._group.write_batch(self._writer, volume, batch, lambda error: answer.set_result(bytes([error])))
        if error := answer.result(ANSWER_S)[0]:
            raise OSError(error, os.strerror(error))

    def flush(self, volume: Volume) -> None:
        self._group.flush_and_wait(volume)
        if (cache := self._caches.pop(volume, None)) and volume is not self._volume:  # The parts are read next.
            cache.close()
        self.check_open()  # A primary that steps down completes its flushes without the secondaries.

    def check_open(self) -> None:
        if self._writer.closed:
            raise OSError(errno.ECANCELED, "the standby has another primary replica or another connection now")


def capture_between_rounds(
    group: VolumeGroup, applying: threading.Lock, names: Collection[str], label: str, since: int
) -> Moment:
    """Call `VolumeGroup.capture`. For a standby, capture only a complete round, and leave the journal out."""
    if JOURNAL not in names:
        return group.capture(names, label, since)
    if not applying.acquire(timeout=ANSWER_S):
        raise OSError(errno.EBUSY, "the standby is applying a large round")
    try:
        header = _read_header(group.volumes[JOURNAL])
        if header.parts_end or not header.contents.sizes:
            raise OSError(errno.EBUSY, "the standby has no complete copy yet")
        complete = [name for name in names if name != JOURNAL and (header.sealed or name in header.contents.sizes)]
        return group.capture(complete, label, since)
    finally:
        applying.release()


def _read_header(volume: Volume) -> Header:
    payloads = filter(None, (_read_record(volume, offset) for offset in (0, _SLOT_BYTES)))
    headers = (msgspec.msgpack.decode(payload, type=Header) for payload in payloads)
    return max(headers, key=lambda header: header.number, default=Header())


def _read_record(volume: Volume, offset: int) -> bytes:
    """Return the payload of a record, or nothing if the record is missing or torn."""
    length, crc = _PREFIX.unpack(volume.read(offset, _PREFIX.size))
    payload = volume.read(offset + _PREFIX.size, length) if 0 < length <= MAX_FRAME_BYTES else b""
    return payload if zlib.crc32(payload) == crc else b""


def _encode(record: Header | Part) -> bytes:
    payload = msgspec.msgpack.encode(record)
    return (_PREFIX.pack(len(payload), zlib.crc32(payload)) + payload).ljust(_padded_bytes(payload), b"\0")


def _padded_bytes(payload: bytes) -> int:
    return -(-(_PREFIX.size + len(payload)) // BLOCK_BYTES) * BLOCK_BYTES
