"""Remembers and logs the damage that reads and scrubs have found in one file."""

import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.scrubs import DataDamage, Problem, ScrubSubject
from plasmacloud.vmc.storage.builtin.files.provenance import Derivation, Provenance
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, CHUNK_BYTES

_MAX_LOGGED: Final = 100
_MAX_RECOVERED: Final = 1000
_MAX_REMEMBERED: Final = 100_000

log = get_logger("pool")


class Doubt(NamedTuple):
    """A mismatch after a crash, which is either an interrupted write or damage."""

    witnesses: frozenset[str] = frozenset()
    """The servers whose replicas were in sync at the crash, and have not been asked."""
    has_rebooted: bool = False
    """Whether the crash has lost the unflushed writes, so that no guest relies on them."""
    crc: bytes = b""
    """The CRC of the block as it was found."""


class DamageLog:
    """The findings in one file. Any thread may use it."""

    def __init__(self, path: Path) -> None:
        self.repaired_chunks = 0
        self.unrepaired: dict[int, Problem] = {}
        self.blocks: dict[int, tuple[Problem, bytes]] = {}
        """The bad blocks of the `unrepaired` chunks, with the CRCs of their contents. Changes need the write lock."""
        self.doubts: dict[int, Doubt] = {}
        self.rewritten: dict[int, tuple[int, bytes]] = {}
        """For bad blocks: a bit for each sector that the guest has rewritten, and the CRC of the resulting content."""
        self.unverified_blocks = 0
        """The number of blocks that got a new CRC because they were doubtful and used, or had lost theirs."""
        self.recovered: dict[int, bytes] = {}
        """The contents of the blocks that were listed as bad and then repaired, for the copies made meanwhile."""
        self.version = 0
        """The number of changes to ``blocks``, ``doubts``, ``rewritten`` and ``provenance``."""
        self.provenance = Provenance.ORIGINAL
        self.derivation: Derivation | None = Derivation()
        """It exists from the start, and is kept only if the first opening of a volume finds its checksums lost."""
        self.reading = threading.Lock()
        """While this is held, no guest begins to read a block that the `derivation` calls unused."""
        self._path = path

    def record_provenance(self, provenance: Provenance) -> None:
        self.version += provenance is not self.provenance
        self.provenance = provenance
        if provenance is Provenance.ORIGINAL:
            self.derivation = None

    def note_use(self, reads: Iterable[tuple[int, int, int]]) -> None:
        """Note that a guest is about to read these handles, offsets and lengths."""
        if (derivation := self.derivation) is not None:
            with self.reading:
                for _, offset, length in reads:
                    derivation.read.add(offset, length)

    def record_blocks(self, blocks: dict[int, tuple[Problem, bytes]]) -> None:
        for block, finding in blocks.items():
            if self.blocks.get(block) != finding and (block in self.blocks or len(self.blocks) < _MAX_REMEMBERED):
                self.blocks[block] = finding
                self.doubts.pop(block, None)
                self.version += 1
                self.record_state(block // CHUNK_BLOCKS, finding[0])

    @property
    def is_full(self) -> bool:
        return len(self.blocks) >= _MAX_REMEMBERED or len(self.doubts) >= _MAX_REMEMBERED // 2

    def record_doubt(self, block: int, doubt: Doubt) -> None:
        if self.doubts.get(block) != doubt and (block in self.doubts or not self.is_full):
            self.doubts[block] = doubt
            self.version += 1

    def record_sectors(self, block: int, sectors: int, crc: bytes) -> None:
        if block in self.rewritten or len(self.rewritten) < _MAX_REMEMBERED:
            self.rewritten[block] = sectors, crc
            self.version += 1

    def intact_sectors(self, block: int, crc: bytes) -> int:
        """Return a bit for each rewritten sector of a bad block whose content has this CRC."""
        sectors, known = self.rewritten.get(block, (0, b""))
        return sectors if known == crc else 0

    def listed(self, blocks: range) -> list[int]:
        """Return those of the blocks that are known to be bad or doubtful."""
        if len(blocks) < len(self.blocks) + len(self.doubts) + len(self.rewritten):
            return [each for each in blocks if each in self.blocks or each in self.doubts or each in self.rewritten]
        return sorted(each for each in {*self.blocks, *self.doubts, *self.rewritten} if each in blocks)

    def forget_blocks(self, blocks: range) -> None:
        for block in self.listed(blocks):
            first = block - block % CHUNK_BLOCKS
            self.doubts.pop(block, None)
            self.rewritten.pop(block, None)
            if self.blocks.pop(block, None) and self.blocks.keys().isdisjoint(range(first, first + CHUNK_BLOCKS)):
                self.record_state(block // CHUNK_BLOCKS, None)
            self.version += 1

    def record_recovery(self, block: int, data: bytes) -> None:
        if block in self.blocks:
            self.recovered[block] = data
            if len(self.recovered) > _MAX_RECOVERED:
                del self.recovered[next(iter(self.recovered))]

    def record_unverified(self, block: int) -> None:
        self.unverified_blocks += 1
        if self.unverified_blocks <= _MAX_LOGGED or self.unverified_blocks % _MAX_LOGGED == 0:
            facts = {"file": str(self._path), "offset": block * BLOCK_BYTES, "total": self.unverified_blocks}
            log.warning("a guest has used a doubtful block while no other replica could verify it", **facts)

    def record_repair(self, chunk: int, problem: Problem, copy: str = "local") -> None:
        self.repaired_chunks += 1
        if self.repaired_chunks <= _MAX_LOGGED or self.repaired_chunks % _MAX_LOGGED == 0:
            log.warning("repaired damaged data from another copy", **self._facts(chunk, problem), copy=copy)

    def record_state(self, chunk: int, problem: Problem | None) -> None:
        """Record what is still wrong with a chunk, if anything."""
        if problem is None:
            self.unrepaired.pop(chunk, None)
        elif len(self.unrepaired) < _MAX_REMEMBERED:
            if chunk not in self.unrepaired and len(self.unrepaired) < _MAX_LOGGED:
                log.error("found damaged data that no available copy can repair", **self._facts(chunk, problem))
            self.unrepaired[chunk] = problem

    def unreadable_chunks(self) -> set[int]:
        """Return the chunks that periodic work must not read, because a bad sector can stall its drive for seconds."""
        return {chunk for chunk, problem in self.unrepaired.copy().items() if problem is Problem.UNREADABLE}

    def summary(self, subject: ScrubSubject) -> DataDamage | None:
        """Return the unrepaired damage, if there is any."""
        if not (chunks := self.unrepaired.copy()):
            return None
        first = min(chunks)
        return DataDamage(subject=subject, problem=chunks[first], offset=first * CHUNK_BYTES, chunks=len(chunks))

    def _facts(self, chunk: int, problem: Problem) -> dict[str, object]:
        return {"file": str(self._path), "offset": chunk * CHUNK_BYTES, "problem": problem.value}
