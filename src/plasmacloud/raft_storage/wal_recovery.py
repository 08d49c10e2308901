"""Log replay, which distinguishes a tail torn by a crash from damage to acknowledged data.

The writer syncs every group before it starts the next, so after a power loss only the last group can be incomplete, and
nothing in it was acknowledged. This gives the rules:

- bad bytes with **no** valid group header after them are a torn tail, which is cut off, zeroed and reported;
- bad bytes **with** a valid group header after them, or in a segment that has a successor, were acknowledged and are
  damaged: the log refuses to open (`CorruptLog`);
- a valid record of a kind that only a newer version knows also prevents opening (`UnsupportedFormat`).

Bit rot in the very last group looks exactly like a torn write and is cut off. To keep that window small, the log writes
an empty group when it is opened and closed, so that all earlier groups are followed by a valid header.

Each segment header repeats the state of the log at its start, and the replay must arrive at the same state. A lost end
of an earlier segment, a missing segment or a foreign file is thus detected even if every checksum is valid.
"""

import re
from itertools import pairwise
from pathlib import Path

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.raft_storage.disk import Disk, DiskFile
from plasmacloud.raft_storage.entry import HardState
from plasmacloud.raft_storage.wal_errors import CorruptLog, UnsupportedFormat, WrongIdentity, write_error
from plasmacloud.raft_storage.wal_format import (
    BLOCK_BYTES,
    GROUP_HEADER_BYTES,
    GROUP_MAGIC,
    KIND_HARD_STATE,
    KIND_MARK,
    KIND_RESET,
    MAX_CONF_BYTES,
    SEGMENT_HEADER_BYTES,
    BadBytes,
    Identity,
    LogMark,
    Record,
    SegmentHeader,
    UnknownKind,
    decode_group_header,
    decode_hard_state,
    decode_payload,
    decode_segment_header,
    group_size_bytes,
    padded,
    salt_seed,
)
from plasmacloud.raft_storage.wal_index import LogIndex, pack_location

_SEGMENT_NAME = re.compile(r"([0-9]{10})\.wal")
_ZERO_CHUNK = bytes(1024 * 1024)
_SKIPPED_BYTES = 16 * 1024
_SKIPPED = bytes(_SKIPPED_BYTES)


class TornTail(msgspec.Struct, frozen=True):
    """An incomplete, unacknowledged write that was cut from the end of the log."""

    file: str
    offset: int
    torn_bytes: int  # from the start of the unfinished group to the last byte that is not zero


class RecoveryReport(msgspec.Struct):
    """A summary of what was found when the log was opened."""

    created: bool = False
    segments: int = 0
    entries: int = 0
    torn: TornTail | None = None


class Recovered(msgspec.Struct):
    """The state of the log after replay."""

    index: LogIndex
    hard_state: HardState
    mark: LogMark
    headers: list[SegmentHeader]  # oldest first
    next_sequence: int
    tail_offset: int  # where the next group goes in the newest segment
    report: RecoveryReport


def segment_name(number: int) -> str:
    return f"{number:010d}.wal"


def list_segments(disk: Disk, directory: Path) -> list[int]:
    """Return the segment numbers in the directory, ascending. Raises `CorruptLog` if there is a gap."""
    numbers = sorted(
        int(match[1]) for name in disk.list_directory(directory) if (match := _SEGMENT_NAME.fullmatch(name))
    )
    for before, after in pairwise(numbers):
        if after != before + 1:
            raise CorruptLog(
                segment_name(before + 1), 0, f"the segment is missing although {segment_name(after)} exists"
            )
    return numbers


def recover(
    disk: Disk,
    directory: Path,
    numbers: list[int],
    identity: Identity | None,
    window_bytes: int,
    *,
    repair: bool = True,
) -> Recovered:
    """Replay the segments and cut off a torn tail. Raises `CorruptLog`, `WrongIdentity` or `UnsupportedFormat`.

    If ``identity`` is None, that of the oldest segment is used. Without ``repair``, a torn tail is left on disk.
    """
    assert numbers
    replay: _Replay | None = None
    for number in numbers:
        path = directory / segment_name(number)
        try:
            file = disk.open(path)
        except OSError as error:
            raise write_error(f"opening {path}", error) from error
        try:
            data = file.pread(file.size_bytes(), 0)
            header = _read_header(path, data, number, identity)
            identity = header.identity
            if replay is None:
                replay = _Replay(header, window_bytes)
            replay.segment(path, data, header, newest=number == numbers[-1])
            if repair and replay.report.torn is not None:
                _zero(file, replay.tail_offset, len(data))
            if repair and number == numbers[-1]:
                _settle(file, data, replay.last_offset, replay.tail_offset)
                disk.sync_directory(directory)
        except OSError as error:
            raise write_error(f"reading or repairing {path}", error) from error
        finally:
            file.close()
    assert replay is not None
    return replay.finish(directory)


def _read_header(path: Path, data: bytes, number: int, identity: Identity | None) -> SegmentHeader:
    try:
        version, header = decode_segment_header(data[: SEGMENT_HEADER_BYTES + MAX_CONF_BYTES])
    except BadBytes as error:
        raise CorruptLog(str(path), 0, str(error)) from None
    if header is None:
        raise UnsupportedFormat(
            f"{path} has log format {version}, which this version of PlasmaCloud cannot read",
            hint="upgrade: start the version that wrote it, or a newer one",
        )
    if identity is not None and header.identity != identity:
        raise WrongIdentity(
            f"data directory {path.parent} belongs to cluster {header.identity.cluster_id:x}, "
            f"member {header.identity.member_id:x}, not to cluster {identity.cluster_id:x}, "
            f"member {identity.member_id:x}",
            hint="check the configured data directory, member name and cluster token",
        )
    if header.segment != number:
        raise CorruptLog(str(path), 0, f"the file contains segment {header.segment}: it was renamed or copied")
    if len(data) < header.segment_bytes:
        raise CorruptLog(
            str(path), len(data), f"the file has {len(data)} of {header.segment_bytes} bytes: it was truncated"
        )
    return header


class _Replay:
    """The state of the log while its segments are read in order."""

    def __init__(self, first: SegmentHeader, window_bytes: int) -> None:
        self.index = LogIndex(first.last_index, first.last_term, window_bytes)
        self.hard_state = first.hard_state
        self.mark = first.mark
        self.next_sequence = first.first_sequence
        self.headers: list[SegmentHeader] = []
        self.last_offset = 0  # of the last whole group of the newest segment; of its header while there is none
        self.tail_offset = 0
        self.report = RecoveryReport()

    def segment(self, path: Path, data: bytes, header: SegmentHeader, *, newest: bool) -> None:
        self._check_continuity(path, header)
        self.headers.append(header)
        seed = salt_seed(header.salt)
        offset = header.padded_bytes
        self.last_offset = 0
        damage = ""
        while True:
            group = decode_group_header(data, offset, seed, header.segment)
            if group is None or group.sequence != self.next_sequence:
                break
            try:
                records = decode_payload(data, offset + GROUP_HEADER_BYTES, group)
            except UnknownKind as error:
                raise UnsupportedFormat(
                    f"{path}: {error}, which this version of PlasmaCloud does not know: a newer one wrote it",
                    hint="start the newer version again; nothing was changed",
                ) from None
            except BadBytes as error:
                damage = str(error)
                break
            for record in records:
                self._record(path, header.segment, record)
            self.next_sequence += 1
            self.last_offset = offset
            offset += group_size_bytes(group.payload_bytes)
        self.tail_offset = offset
        if newest:
            self._judge_tail(path, data, header, damage)
        elif damage:
            raise CorruptLog(str(path), offset, f"damaged although newer segments exist: {damage}")

    def _check_continuity(self, path: Path, header: SegmentHeader) -> None:
        """Check that the segment header matches the state that the replay has reached."""
        pairs = (
            ("group", self.next_sequence, header.first_sequence),
            ("last index", self.index.last_index, header.last_index),
            ("last term", self.index.last_term, header.last_term),
            ("hard state", self.hard_state, header.hard_state),
            ("mark", self.mark, header.mark),
        )
        for name, found, promised in pairs:
            if found != promised:
                raise CorruptLog(
                    str(path.with_name(segment_name(header.segment - 1))),
                    self.tail_offset,
                    f"the segment ends at {name} {found}, but {path.name} continues from {name} {promised}: "
                    "groups are missing or damaged",
                )

    def _judge_tail(self, path: Path, data: bytes, header: SegmentHeader, damage: str) -> None:
        """Decide whether the bytes after the last whole group are an unfinished write or damage."""
        start = self.tail_offset
        end = _end_of_content(data, start)
        later = _find_group(data, start + BLOCK_BYTES, end, header)
        if later is not None:
            raise CorruptLog(
                str(path),
                start,
                f"group {self.next_sequence} is damaged ({damage or 'no valid header'}), "
                f"but a later group follows at byte {later}: acknowledged data is lost",
            )
        if end > start:
            self.report.torn = TornTail(path.name, start, end - start)

    def _record(self, path: Path, segment: int, record: Record) -> None:
        """Apply one record whose checksum is valid, verifying that it is consistent with the log so far."""
        index, kind = record.index, record.kind
        log = self.index
        if kind == KIND_HARD_STATE:
            self.hard_state = decode_hard_state(record)
        elif kind in (KIND_MARK, KIND_RESET):
            if index < self.mark.index or (kind == KIND_MARK and index > log.last_index):
                raise CorruptLog(
                    str(path), record.offset, f"the log mark at index {index} is inconsistent with the log"
                )
            self.mark = LogMark(index, record.term, record.data)
            if kind == KIND_RESET:
                log.reset(index, record.term)
        else:
            if not self.mark.index < index <= log.last_index + 1 or record.term == 0:
                raise CorruptLog(
                    str(path),
                    record.offset,
                    f"entry {index} of term {record.term} cannot follow entry {log.last_index} "
                    f"(log mark at {self.mark.index})",
                )
            log.recover_entry(index, record.term, pack_location(segment, record.offset))

    def finish(self, directory: Path) -> Recovered:
        """Run the final consistency checks and return the recovered log."""
        log, mark, state = self.index, self.mark, self.hard_state
        log.recovered()
        if mark.index < log.base_index:
            raise CorruptLog(
                str(directory / segment_name(self.headers[0].segment - 1)),
                0,
                f"the segment is missing: the log starts after entry {log.base_index}, "
                f"but only the state up to {mark.index} was saved elsewhere",
            )
        if mark.index > log.last_index or state.commit > log.last_index:
            raise CorruptLog(
                str(directory / segment_name(self.headers[-1].segment)),
                self.tail_offset,
                f"the log ends at entry {log.last_index}, mark is {mark.index}, commit index {state.commit}",
            )
        if mark.index >= log.base_index and log.term(mark.index) != mark.term:
            raise CorruptLog(
                str(directory), 0, f"entry {mark.index} has term {log.term(mark.index)}, the log mark says {mark.term}"
            )
        self.report.segments = len(self.headers)
        self.report.entries = log.last_index - log.base_index
        return Recovered(
            log, state, mark, self.headers, self.next_sequence, padded(self.tail_offset), self.report
        )  # fmt: skip


def _end_of_content(data: bytes, start: int) -> int:
    """Return the offset after the last nonzero byte, or ``start``. Trailing zeros are skipped in blocks."""
    end = len(data)
    while end - _SKIPPED_BYTES >= start and data.startswith(_SKIPPED, end - _SKIPPED_BYTES):
        end -= _SKIPPED_BYTES
    last_block = max(start, end - _SKIPPED_BYTES)
    return last_block + len(data[last_block:end].rstrip(b"\0"))


def _find_group(data: bytes, start: int, end: int, header: SegmentHeader) -> int | None:
    """Return the offset of the first valid group header in [start, end), or None."""
    seed = salt_seed(header.salt)
    offset = data.find(GROUP_MAGIC, start, end)
    while offset >= 0:
        if offset % BLOCK_BYTES == 0 and decode_group_header(data, offset, seed, header.segment) is not None:
            return offset
        offset = data.find(GROUP_MAGIC, offset + 1, end)
    return None


def _settle(file: DiskFile, data: bytes, start: int, end: int) -> None:
    """Make the last group durable before it is relied on, since it may have been read from the page cache only.

    A process that died between a write and its sync leaves the data in the page cache. All earlier groups had been
    synced. The last is written again, because pages whose sync failed are marked clean and no later sync would write
    them. In release 0.1.0, a group larger than a segment extended the file, and a crash may have cut its padding short.
    """
    if file.pwritev([data[start:end].ljust(end - start, b"\0")], start) != end - start:
        raise StorageError(f"short write while rewriting {end - start} bytes of the log at byte {start}")
    file.fdatasync()


def _zero(file: DiskFile, start: int, end: int) -> None:
    """Durably overwrite the torn tail with zeros, so that it can never be mistaken for data."""
    for offset in range(start, end, len(_ZERO_CHUNK)):
        chunk = _ZERO_CHUNK[: min(len(_ZERO_CHUNK), end - offset)]
        if file.pwritev([chunk], offset) != len(chunk):
            raise StorageError(f"short write while zeroing {len(chunk)} bytes of the log at byte {offset}")
    file.fdatasync()
