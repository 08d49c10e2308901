"""Verifies and repairs one file that never changes: an image, or a volume of a snapshot."""

import contextlib
import errno
import fcntl
import os
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.scrubs import Problem, ScrubSubject
from plasmacloud.vmc.storage.builtin.engine.link import ask_option
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy, correct_content
from plasmacloud.vmc.storage.builtin.files.block_crcs import CRC_BYTES
from plasmacloud.vmc.storage.builtin.files.checksum_file import ChecksumFile, hash_chunks, mismatches, suspects
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog
from plasmacloud.vmc.storage.builtin.files.drive_reads import evict, read_blocks
from plasmacloud.vmc.storage.shared.chunks import (
    CHUNK_BYTES,
    REGION_BYTES,
    REGION_CHUNKS,
    AllocationScan,
    allocated_chunks,
    allocated_units,
    chunk_range,
    chunks_of,
    digest,
    read_at,
    region_chunks,
    write_at,
)
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.tls import PoolTls, parse_server

_ANSWER_S: Final = 30.0
_MAX_OTHER_COPIES: Final = 3

T = TypeVar("T")


class Question(msgspec.Struct, frozen=True):
    """Asks for the `ChunkCopy` of ``chunk``, or else for the checksums of ``region``."""

    subject: ScrubSubject
    version: str
    size_bytes: int
    chunk: int | None = None
    region: int = 0


class StoredFile:
    """An open file that had this ``status`` when it was identified. Methods raise ``OSError``."""

    def __init__(
        self,
        identity: Question,
        descriptor: int,
        status: os.stat_result,
        checksums: ChecksumFile,
        damage: DamageLog,
        peers: Callable[[], Iterable[str]],
        tls: PoolTls,
    ) -> None:
        self.size_bytes = status.st_size
        self._identity = identity
        self._descriptor = descriptor
        self._scan = AllocationScan()
        self._status = status
        self._checksums = checksums
        self._peers, self._tls = peers, tls
        self._without_copy: set[str] = set()
        self._damage = damage

    def regions(self) -> list[int]:
        """Return the regions that hold data, or that should."""
        described = (region for region in self._checksums.regions() if region * REGION_BYTES < self.size_bytes)
        return sorted({*allocated_units(self._descriptor, 0, self.size_bytes, REGION_BYTES), *described})

    def data_chunks(self, region: int) -> list[int]:
        """Return the chunks of a region that hold data, or that should."""
        chunks = region_chunks(region, self.size_bytes)
        if len(allocated := self._scan.chunks(self._descriptor, chunks)) == len(chunks):
            return allocated
        nonzero = (chunk for chunk, checksum in self.checksums(chunks).items() if checksum)
        return sorted({*allocated, *nonzero})

    def checksums(self, chunks: range) -> dict[int, bytes]:
        """Return the checksums that are known for these chunks."""
        known: dict[int, bytes] = {}
        for region in range(chunks.start // REGION_CHUNKS, -(-chunks.stop // REGION_CHUNKS)):
            page = self._checksums.read(region)
            if page is not None and page.size_bytes == self.size_bytes:
                described = region_chunks(region, self.size_bytes)
                known |= page.known(range(max(chunks.start, described.start), min(chunks.stop, described.stop)))
        return known

    def update(self, region: int) -> int:
        """Compute the missing checksums of a region, and return the number of bytes read."""
        chunks = region_chunks(region, self.size_bytes)
        known = self.checksums(chunks)
        folded = [chunk for chunk, checksum in known.items() if len(checksum) == CRC_BYTES]
        if len(known) == len(chunks) and not folded:
            return 0
        missing = folded + [chunk for chunk in allocated_chunks(self._descriptor, chunks) if chunk not in known]
        digests = hash_chunks(self._descriptor, missing, self.size_bytes, known)
        with open(f"/proc/self/fd/{self._descriptor}", "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_SH)  # This excludes `_rewrite`.
            self._check_unchanged()
            self._checksums.create()
            final = {chunk: each for chunk, each in self.checksums(chunks).items() if len(each) != CRC_BYTES}
            self._checksums.write(region, self.size_bytes, digests | final)
        return len(missing) * CHUNK_BYTES

    def read(self, offset: int, length: int) -> bytes:
        """Return a verified range, with zeros past the end. Damage is repaired, or else it is an error."""
        start = offset // CHUNK_BYTES * CHUNK_BYTES
        end = min(chunks_of(offset, length).stop * CHUNK_BYTES, self.size_bytes)
        if end <= start:
            return bytes(length)
        chunks, data = chunks_of(start, end - start), None
        with contextlib.suppress(OSError):
            data = read_at(self._descriptor, start, end - start)
        if data is None or mismatches(start, data, self.checksums(chunks)):
            data = b"".join(map(self._recover, chunks))
        return data[offset - start :][:length].ljust(length, b"\0")

    def read_chunk(self, chunk: int) -> ChunkCopy:
        blocks = read_blocks(self._descriptor, *chunk_range(chunk, self.size_bytes))
        return ChunkCopy(blocks, self.checksums(range(chunk, chunk + 1)).get(chunk))

    def scrub(self, chunks: range) -> int:
        """Check chunks of one region against the checksums of all copies, and return the number of bytes read."""
        region = chunks.start // REGION_CHUNKS
        with contextlib.suppress(OSError):  # A full drive is scrubbed with the checksums that it has.
            self.update(region)
        evict(self._descriptor, chunks.start * CHUNK_BYTES, len(chunks) * CHUNK_BYTES)
        digests = hash_chunks(self._descriptor, allocated_chunks(self._descriptor, chunks), self.size_bytes, {})
        evict(self._descriptor, chunks.start * CHUNK_BYTES, len(chunks) * CHUNK_BYTES)
        doubtful = suspects(digests, self.checksums(chunks))
        for theirs in self._ask_peers(dict[int, bytes], region=region) if digests else ():
            doubtful |= suspects(digests, {chunk: theirs[chunk] for chunk in chunks if chunk in theirs})
        for chunk in sorted(doubtful):
            self._repair(chunk, self.read_chunk(chunk))
        return len(digests) * CHUNK_BYTES

    def _recover(self, chunk: int) -> bytes:
        local = self.read_chunk(chunk)
        data = local.data if local.problem is None else self._repair(chunk, local)
        if data is None:
            where = f"the {self._identity.subject} is damaged at offset {chunk * CHUNK_BYTES}"
            raise OSError(errno.EIO, f"{where}, and no online server has an intact copy")
        return data

    def _repair(self, chunk: int, local: ChunkCopy) -> bytes | None:
        problem = local.problem or Problem.CONFLICT
        correct = correct_content(local, self._ask_peers(ChunkCopy, chunk=chunk))
        try:
            if correct is not None and correct != local.data:
                self._rewrite(chunk, correct)
                self._damage.record_repair(chunk, problem)
        except OSError:
            self._check_unchanged()
            self._damage.record_state(chunk, problem)  # The drive is full or failing.
            raise
        self._damage.record_state(chunk, problem if correct is None else None)
        return correct

    def _ask_peers(self, kind: type[T], *, chunk: int | None = None, region: int = 0) -> list[T]:
        """Return the answers of the servers that respond and have the same file."""
        question = msgspec.structs.replace(self._identity, chunk=chunk, region=region)
        answers: list[T] = []
        for peer in sorted(set(self._peers()) - self._without_copy):
            try:
                address, is_secure = parse_server(peer)
                context = self._tls.context() if is_secure else None
                reply = ask_option(address, context, wire.OPT_STORED_FILE, wire.encode(question), _ANSWER_S)
                answers.append(msgspec.msgpack.decode(reply, type=kind))
            except (OSError, ConfigError, msgspec.MsgspecError):
                self._without_copy.add(peer)
            if len(answers) == _MAX_OTHER_COPIES:
                break
        return answers

    def _rewrite(self, chunk: int, data: bytes) -> None:
        with open(f"/proc/self/fd/{self._descriptor}", "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # Other threads and workers may repair the same file.
            self._check_unchanged()
            # The image catalog takes another modification time for a new version. Only the owner may set the time.
            times_ns = self._status.st_atime_ns, self._status.st_mtime_ns
            os.utime(file.fileno(), ns=times_ns)
            try:
                write_at(file.fileno(), chunk * CHUNK_BYTES, len(data), data)
            finally:
                os.utime(file.fileno(), ns=times_ns)
            os.fsync(file.fileno())
            page = self._checksums.read(chunk // REGION_CHUNKS)
            if page is not None and page.known([chunk]).get(chunk) not in (None, digest(data)):
                self._checksums.write(page.region, page.size_bytes, page.digests | page.folded | {chunk: digest(data)})
        if self.read_chunk(chunk).data != data:
            raise OSError(errno.EIO, "the drive does not return repaired data")

    def _check_unchanged(self) -> None:
        now = os.fstat(self._descriptor)
        if not now.st_nlink or (now.st_size, now.st_mtime_ns) != (self.size_bytes, self._status.st_mtime_ns):
            raise OSError(errno.ESTALE, f"the {self._identity.subject} was replaced while it was being read")
