"""Verifies and repairs one file that never changes: an image, or a volume of a snapshot.

A bad block is replaced by any copy that has its CRC. The CRC itself may be damaged, so the verified copies decide
otherwise. Verified copies differ only if the data was damaged before it got checksums, and then their majority decides.

A file without checksums uses the original ones of another copy. If none answers, the file cannot be read, because
nothing tells its holes from lost data. Only an *accepted* file then gets CRCs that are *derived* from its data; see
`StoredFiles.require_checksums`. Derived CRCs may describe damage, so they never count against original ones.
"""

import collections
import contextlib
import errno
import functools
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.scrubs import Problem, ScrubSubject
from plasmacloud.vmc.storage.builtin.engine.link import ask_option
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path, crc_position
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog
from plasmacloud.vmc.storage.builtin.files.drive_reads import read_blocks, read_uncached
from plasmacloud.vmc.storage.builtin.files.old_checksums import OldChecksums, old_checksum_path
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.files.sharing_copy import CACHED_BYTES, SharingCopy
from plasmacloud.vmc.storage.builtin.files.upload_link import is_taken
from plasmacloud.vmc.storage.shared.block_crcs import (
    CHUNK_BLOCKS,
    CRC_BYTES,
    bad_blocks,
    block_crcs,
    crc_slice,
    split,
)
from plasmacloud.vmc.storage.shared.chunks import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    REGION_BYTES,
    REGION_CHUNKS,
    AllocationScan,
    Range,
    allocated_units,
    chunk_range,
    chunks_of,
    read_at,
    region_chunks,
    runs,
    write_at,
)
from plasmacloud.vmc.storage.shared.images.pipeline import Piece
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, check_space
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.page_cache import DropBehind
from plasmacloud.vmc.storage.shared.tls import PoolTls, parse_server

_ANSWER_S: Final = 30.0
_MAX_OTHER_COPIES: Final = 3
_MAX_CHECKED_CHUNKS: Final = 1000
_CHUNK_CRC_BYTES: Final = CHUNK_BLOCKS * CRC_BYTES
_READ_BEFORE_CLONE_BYTES: Final = 4 << 30
"""A file with less data is read before it is cloned, because other servers can then still repair it."""

log = get_logger("pool")


class Question(msgspec.Struct, frozen=True):
    """Asks for the CRCs of ``extent``, or else for the blocks of ``chunk``.

    An empty extent asks for the regions that hold data.
    """

    subject: ScrubSubject
    version: str
    size_bytes: int
    chunk: int = 0
    extent: Range | None = None


class Reply(msgspec.Struct, frozen=True, omit_defaults=True):
    """The answer to a `Question`. Each block is verified against its CRC, and a bad one is None."""

    blocks: list[bytes | None] = []
    extent_crcs: bytes = b""
    regions: list[int] = []
    is_derived: bool = False


def correct_block(block: bytes | None, crc: bytes, others: list[bytes], verified: list[bytes]) -> bytes | None:
    """Return the correct content of a block with this CRC, or None. ``verified`` copies match their own CRCs."""
    if block and block_crcs(block) == crc:
        verified = [block, *verified]
    elif matching := [each for each in others if block_crcs(each) == crc]:
        return matching[0]
    return next((each for each, votes in collections.Counter(verified).items() if 2 * votes > len(verified)), None)


def acceptance_path(path: Path) -> Path:
    """Return the marker that allows a file to be read without checksums. The conversion deletes it."""
    return old_checksum_path(path).with_suffix(".accept")


class StoredFile:
    """An open file. Methods raise ``OSError``.

    A file without checksums is accepted if it has its marker, or if ``needs_checksums`` returns False.
    """

    def __init__(
        self,
        identity: Question,
        descriptor: int,
        path: Path,
        damage: DamageLog,
        peers: Callable[[], Iterable[str]],
        tls: PoolTls,
        needs_checksums: Callable[[], bool],
    ) -> None:
        self.size_bytes = identity.size_bytes
        self._identity = identity
        self._descriptor = descriptor
        self._scan = AllocationScan()
        self._crc_path, self._acceptance = crc_path(path), acceptance_path(path)
        self._old = OldChecksums(old_checksum_path(path), None)
        self._crcs: CrcFile | None = None
        self._is_derived = self._is_lost = False
        if not self._open_crcs() and not self._old.regions():
            self._is_derived = not needs_checksums() or self._acceptance.exists()
            self._is_lost = not (self._open_crcs() or self._is_derived)  # A conversion may have ended meanwhile.
        self._peers, self._tls = peers, tls
        self._without_copy: set[str] = set()
        self._retry_at: dict[str, float] = {}  # by peer that has failed to answer
        self._damage, self._is_taken = damage, functools.partial(is_taken, path)

    def _open_crcs(self) -> bool:
        """Use the checksum file if it is whole, and return whether it is."""
        with contextlib.suppress(FileNotFoundError):
            header = (crcs := CrcFile(self._crc_path, mode=os.O_RDONLY)).header()
            if 0 < header.file_bytes <= os.fstat(crcs.fileno()).st_size:
                if crc_position(self.size_bytes) < header.file_bytes:
                    problem = f"the file of the {self._identity.subject} is truncated"
                    raise OSError(errno.EIO, f"{problem}; to rescue the rest, extend it to its former size")
                self._crcs, self._is_derived = crcs, header.is_derived
        return self._crcs is not None

    def fileno(self) -> int:
        return self._descriptor

    def regions(self, *, of_all_copies: bool = False) -> list[int]:
        """Return the regions that hold data, or should according to the checksums of this file or another copy."""
        borrowed = self._borrowed_regions if of_all_copies or not self._crcs else ()
        return sorted(self._own_regions().union(borrowed))

    def _own_regions(self) -> set[int]:
        described = self._crcs.regions(self.size_bytes) if self._crcs else self._old.regions()
        return {*allocated_units(self._descriptor, 0, self.size_bytes, REGION_BYTES), *described}

    @functools.cached_property
    def _borrowed_regions(self) -> set[int]:
        return {region for it in self._ask_originals((0, 0)) for region in it.regions}

    def data_chunks(self, region: int) -> list[int]:
        """Return the chunks of a region that are allocated, or that hold data according to the checksums."""
        chunks = region_chunks(region, self.size_bytes)
        if len(allocated := self._scan.chunks(self._descriptor, chunks)) == len(chunks):
            return allocated
        described = (self._crcs or self._old).data_chunks(chunks)
        if not self._crcs and region in self._borrowed_regions:
            crcs = split(self._borrowed_crcs(region * REGION_BYTES, len(chunks) * CHUNK_BYTES), _CHUNK_CRC_BYTES)
            described.update(chunk for chunk, each in zip(chunks, crcs, strict=False) if any(each))
        return sorted(described.union(allocated))

    def extents(self) -> Iterator[Range]:
        for region in self.regions():
            yield from runs(self.data_chunks(region), self.size_bytes)

    def crcs(self, offset: int, length: int) -> bytes:
        return self._borrowed_crcs(offset, length) or self._own_crcs(offset, length)

    def _borrowed_crcs(self, offset: int, length: int) -> bytes:
        replies = () if self._crcs else self._ask_originals((offset, length))
        return next((it.extent_crcs for it in replies if it.extent_crcs), b"")

    def _ask_originals(self, extent: Range) -> list[Reply]:
        """Return the replies of the copies with original checksums. A file that has its own asks no other server."""
        replies = self._ask_peers(extent=extent) if self._is_derived or self._is_lost else ()
        if not (originals := [it for it in replies if not it.is_derived]):
            self._check_not_lost()
        return originals

    def _check_not_lost(self) -> None:
        if self._is_lost:  # This is no `BadBlock`, for which a backup or an export would store zeros.
            problem = f"the {self._identity.subject} has lost its checksums, and no online server has them"
            hint = f"start the other storage servers, or accept possible data loss by creating {self._acceptance}"
            raise OSError(errno.EIO, f"{problem}; {hint}")

    def _own_crcs(self, offset: int, length: int) -> bytes:
        return self._crcs.read(offset, length) if self._crcs else self._old.crcs(self._descriptor, offset, length)

    def read_blocks(self, offset: int, length: int) -> tuple[bytes, bytes]:
        """Return whole blocks, with zeros past the end, and their CRCs. Blocks that cannot be repaired stay bad."""
        return self._read_intact(offset, length) or self._read_repaired(offset, length)

    def read_piece(self, offset: int, length: int) -> Piece:
        """Like `read_blocks`, but also tell whether the data needed no repair, so that it need not be checked again."""
        intact = self._read_intact(offset, length)
        return Piece("", offset, *(intact or self._read_repaired(offset, length)), is_intact=bool(intact))

    def read(self, offset: int, length: int) -> bytes:
        """Read a range, which need not be aligned. Raise `BadBlock` if it cannot be repaired."""
        start, count = offset - offset % BLOCK_BYTES, offset % BLOCK_BYTES + length + -(offset + length) % BLOCK_BYTES
        if (result := self._read_intact(start, count)) is None:
            for bad in bad_blocks(start, *(result := self._read_repaired(start, count))):
                where = f"the {self._identity.subject} is damaged at offset {bad}"
                raise BadBlock(errno.EIO, f"{where}, and no online server has an intact copy")
        return result[0][offset - start :][:length]

    def _read_intact(
        self, offset: int, length: int, read: Callable[[int, int, int], bytes] = read_at
    ) -> tuple[bytes, bytes] | None:
        with contextlib.suppress(OSError):
            if block_crcs(data := read(self._descriptor, offset, length)) == (crcs := self.crcs(offset, length)):
                return data, crcs
        return None

    def _read_repaired(self, offset: int, length: int) -> tuple[bytes, bytes]:
        chunks = (
            self._read_intact(it * CHUNK_BYTES, CHUNK_BYTES) or self._repair(it) for it in chunks_of(offset, length)
        )
        (data, crcs), skipped = map(b"".join, zip(*chunks, strict=True)), offset % CHUNK_BYTES
        return data[skipped:][:length], crcs[crc_slice(skipped, length)]

    def answer(self, question: Question) -> Reply:
        self._check_not_lost()
        if question.extent == (0, 0):
            return Reply(regions=sorted(self._own_regions()), is_derived=self._is_derived)
        if question.extent is not None:
            crcs = self._own_crcs(question.extent[0], min(question.extent[1], REGION_BYTES))
            return Reply(extent_crcs=crcs, is_derived=self._is_derived)
        pairs = self._read_chunk(question.chunk, self._own_crcs)
        return Reply([it if it and block_crcs(it) == crc else None for it, crc in pairs], is_derived=self._is_derived)

    def scrub(self, chunks: range) -> int:
        """Check chunks of one region against the checksums of all copies, and return the number of bytes read."""
        extent, width = (chunks.start * CHUNK_BYTES, len(chunks) * CHUNK_BYTES), _CHUNK_CRC_BYTES
        region = chunks.start // REGION_CHUNKS
        with_data = [chunk for chunk in self.data_chunks(region) if chunk in chunks]
        failed = [run for run in runs(with_data, self.size_bytes) if not self._is_intact_on_drive(chunks_of(*run))]
        suspects = {it for run in failed for it in chunks_of(*run) if not self._is_intact_on_drive(range(it, it + 1))}
        for reply in self._ask_peers(extent=extent) if with_data or region in self._borrowed_regions else ():
            versions = zip(chunks, split(self.crcs(*extent), width), split(reply.extent_crcs, width), strict=False)
            suspects.update(chunk for chunk, own, theirs in versions if own != theirs)
        for chunk in sorted(suspects):
            self._repair(chunk)
        return len(with_data) * CHUNK_BYTES

    def _is_intact_on_drive(self, chunks: range) -> bool:
        return self._read_intact(chunks.start * CHUNK_BYTES, len(chunks) * CHUNK_BYTES, read_uncached) is not None

    def clone(self, copy: SharingCopy, progress: CopyProgress, *, strict: bool) -> Iterator[Piece | None]:
        """Share blocks with ``copy``, and yield the pieces that it must be given. ``strict`` refuses bad blocks."""
        progress.total_bytes = total_bytes = sum(length for _, length in self.extents())
        copy.provenance = self._crcs.header().provenance if self._crcs else Provenance.ORIGINAL
        left_bytes, is_trusted = total_bytes, self._crcs is not None and total_bytes > _READ_BEFORE_CLONE_BYTES
        cache = DropBehind(self)
        listed = (block // CHUNK_BLOCKS for block in (self._crcs.header().damage if self._crcs else ()))
        damaged = {chunk // REGION_CHUNKS for chunk in (*listed, *self._damage.unrepaired.copy())}
        for region in self.regions():
            whole = region * REGION_BYTES, min(REGION_BYTES, self.size_bytes - region * REGION_BYTES)
            extents = list(runs(self.data_chunks(region), self.size_bytes))
            if is_trusted and region not in damaged and copy.clone(self._descriptor, *whole, self.crcs(*whole)):
                progress.advance(sum(length for _, length in extents))
                yield None
                left_bytes = 0  # The rest takes no space either.
                continue
            for offset, length in extents:
                if offset >= CACHED_BYTES:
                    cache.visit(offset, length)
                if (intact := self._read_intact(offset, length)) is None and strict:
                    self.read(offset, length)
                progress.advance(length)
                if intact and copy.clone(self._descriptor, offset, length, intact[1]):
                    left_bytes = 0
                    yield None
                else:
                    check_space(copy.folder, max(length, left_bytes if intact else 0))
                    left_bytes -= length
                    yield Piece("", offset, *(intact or self._read_repaired(offset, length)), is_intact=bool(intact))
        cache.close()

    def find_bad_blocks(self) -> dict[int, bytes]:
        """Check the first chunks that were copied or found bad, and return their bad blocks by number."""
        listed = {block // CHUNK_BLOCKS for block in (self._crcs.header().damage if self._crcs else ())}
        bad = {}
        for chunk in self._readable(listed.union(self._damage.unrepaired.copy())):
            for number, (block, crc) in enumerate(self._read_chunk(chunk, self._own_crcs), chunk * CHUNK_BLOCKS):
                if not block or block_crcs(block) != crc:
                    bad[number] = block or b""
                    self._damage.record_state(chunk, Problem.CHECKSUM if block else Problem.UNREADABLE)
        return bad

    def repair_from(self, originals: dict[int, bytes]) -> None:
        """Repair the first chunks that are known to be damaged. These blocks count as one more copy."""
        for chunk in self._readable(set(self._damage.unrepaired.copy())):
            self._repair(chunk, originals)

    def _readable(self, chunks: set[int]) -> list[int]:
        return sorted(chunks - self._damage.unreadable_chunks())[:_MAX_CHECKED_CHUNKS]

    def convert(self) -> Iterator[int]:
        """Replace old or missing checksums, and yield the bytes of each step. An interrupted step is repeated."""
        if self._crcs is None:
            draft = self._crc_path.with_suffix(".converting")
            token = 1 + self._is_lost  # Derived CRCs must not be sealed as original ones.
            crcs, cache = CrcFile(draft, create=True), DropBehind(self)
            if not (done_bytes := crcs.progress(token)):
                crcs.truncate(0)
                if self._is_derived or self._is_lost:
                    log.warning("a file has no checksums; rebuilding them", file=str(self._identity.subject))
            for region in (each for each in self.regions() if each * REGION_BYTES >= done_bytes):
                check_space(draft.parent, 1)
                for run in runs(chunks := self.data_chunks(region), self.size_bytes):
                    cache.visit(*run)
                    self.read_blocks(*run)  # This repairs what other servers can.
                    crcs.copy_in(
                        run[0], self._borrowed_crcs(*run) or self._old.crcs(self._descriptor, *run, strict=True)
                    )
                crcs.record_progress((region + 1) * REGION_BYTES, token)
                yield len(chunks) * CHUNK_BYTES
            cache.close()
            crcs.seal(os.fstat(self._descriptor), {}, is_derived=self._is_derived)
            self._crcs, self._is_lost = CrcFile(draft.rename(self._crc_path)), False
        for obsolete in (self._old.path, self._acceptance):
            if obsolete.exists():
                sync_directory(self._crc_path.parent)
                obsolete.unlink()

    def _read_chunk(self, chunk: int, crcs: Callable[[int, int], bytes]) -> list[tuple[bytes | None, bytes]]:
        """Return each block as the drive has it, or None if it is unreadable, with its CRC."""
        extent = chunk_range(chunk, self.size_bytes)
        return list(zip(read_blocks(self._descriptor, *extent), split(crcs(*extent)), strict=True))

    def _repair(self, chunk: int, originals: Mapping[int, bytes] = {}) -> tuple[bytes, bytes]:
        """Repair a chunk as far as possible, and return its data and CRCs."""
        pairs = self._read_chunk(chunk, self.crcs)
        replies = [it for it in self._ask_peers(chunk=chunk) if len(it.blocks) == len(pairs)]
        repairs, repaired, remaining = {}, Problem.CHECKSUM, None
        for index, (block, crc) in enumerate(pairs):
            offered = originals.get(chunk * CHUNK_BLOCKS + index, b"")
            correct = self._choose(block, crc, index, replies) or correct_block(None, crc, [offered], []) or None
            problem = Problem.CONFLICT if block_crcs(block or b"") == crc else Problem.CHECKSUM
            problem = problem if block else Problem.UNREADABLE
            if correct is None:
                remaining = problem
            elif (correct, block_crcs(correct)) != (block, crc):
                pairs[index], repaired = (correct, block_crcs(correct)), problem
                repairs[chunk * CHUNK_BYTES + index * BLOCK_BYTES] = correct
        try:
            if repairs:
                self._rewrite(repairs)
                self._damage.record_repair(chunk, repaired)
        except OSError:
            self._damage.record_state(chunk, repaired)  # The drive is full or failing.
            raise
        self._damage.record_state(chunk, remaining)
        data, crcs = b"".join(it or bytes(BLOCK_BYTES) for it, _ in pairs), b"".join(crc for _, crc in pairs)
        return data.ljust(CHUNK_BYTES, b"\0"), crcs.ljust(_CHUNK_CRC_BYTES, b"\0")

    def _choose(self, block: bytes | None, crc: bytes, index: int, replies: list[Reply]) -> bytes | None:
        others = [each for it in replies if (each := it.blocks[index])]
        originals = [each for it in replies if not it.is_derived and (each := it.blocks[index])]
        if self._is_derived and originals:
            return correct_block(None, crc, originals, originals)
        return correct_block(block, crc, others, others if self._is_derived else originals)

    def _ask_peers(self, *, chunk: int = 0, extent: Range | None = None) -> list[Reply]:
        """Return the answers of the servers that respond and have the same file.

        After a timeout, a peer rests for ten times as long, except for a question that no other server can answer.
        """
        question = msgspec.structs.replace(self._identity, chunk=chunk, extent=extent)
        answers: list[Reply] = []
        for peer in sorted(set(self._peers()) - self._without_copy, key=lambda it: (self._retry_at.get(it, 0), it)):
            is_needed = not ((extent and self._crcs) or any(all(answer.blocks) for answer in answers))
            if (began := time.monotonic()) < self._retry_at.get(peer, 0) and not is_needed:
                continue
            try:
                address, is_secure = parse_server(peer)
                context = self._tls.context() if is_secure else None
                reply = ask_option(address, context, wire.OPT_STORED_FILE, wire.encode(question), _ANSWER_S)
                answers.append(msgspec.msgpack.decode(reply, type=Reply))
            except OSError:
                self._retry_at[peer] = began + 11 * (time.monotonic() - began)
            except (ConfigError, msgspec.MsgspecError):
                self._without_copy.add(peer)
            if len(answers) == _MAX_OTHER_COPIES:
                break
        return answers

    def _rewrite(self, blocks: dict[int, bytes]) -> None:
        if self._is_taken():
            raise OSError(errno.EBUSY, f"the {self._identity.subject} has become a disk's volume")
        with open(f"/proc/self/fd/{self._descriptor}", "r+b", buffering=0) as file:
            for offset, data in blocks.items():
                write_at(file.fileno(), offset, len(data), data)
            os.fsync(file.fileno())
        for offset, data in blocks.items():
            if read_blocks(self._descriptor, offset, len(data)) != [data]:
                raise OSError(errno.EIO, "the drive does not return repaired data")
            if self._crcs is not None and self._crcs.read(offset, len(data)) != block_crcs(data):
                crcs = CrcFile(Path(f"/proc/self/fd/{self._crcs.fileno()}"))
                crcs.store(offset, len(data), block_crcs(data))
                os.fdatasync(crcs.fileno())
