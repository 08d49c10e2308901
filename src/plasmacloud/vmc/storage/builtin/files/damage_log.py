"""Remembers and logs the damage that reads and scrubs have found in one file."""

from pathlib import Path
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.scrubs import DataDamage, Problem, ScrubSubject
from plasmacloud.vmc.storage.builtin.files.block_crcs import CHUNK_BLOCKS
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES

CONFLICT: Final = Problem.CONFLICT, b""
"""The finding for a block in which the replicas differ, although none is provably wrong."""
_MAX_LOGGED: Final = 100
_MAX_REMEMBERED: Final = 100_000

log = get_logger("pool")


class DamageLog:
    """The findings in one file. Any thread may use it."""

    def __init__(self, path: Path) -> None:
        self.repaired_chunks = 0
        self.unrepaired: dict[int, Problem] = {}
        self.blocks: dict[int, tuple[Problem, bytes]] = {}
        """A volume's blocks behind `unrepaired`, with the CRCs of their bad contents. Changes need its lock."""
        self._path = path

    def record_blocks(self, blocks: dict[int, tuple[Problem, bytes]]) -> None:
        for block, finding in blocks.items():
            if block in self.blocks or len(self.blocks) < _MAX_REMEMBERED:
                self.blocks[block] = finding
                self.record_state(block // CHUNK_BLOCKS, finding[0])

    def forget_blocks(self, blocks: range) -> None:
        for block in blocks if len(blocks) < len(self.blocks) else [each for each in self.blocks if each in blocks]:
            first = block - block % CHUNK_BLOCKS
            if self.blocks.pop(block, None) and self.blocks.keys().isdisjoint(range(first, first + CHUNK_BLOCKS)):
                self.record_state(block // CHUNK_BLOCKS, None)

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

    def summary(self, subject: ScrubSubject) -> DataDamage | None:
        """Return the unrepaired damage, if there is any."""
        if not (chunks := self.unrepaired.copy()):
            return None
        first = min(chunks)
        return DataDamage(subject=subject, problem=chunks[first], offset=first * CHUNK_BYTES, chunks=len(chunks))

    def _facts(self, chunk: int, problem: Problem) -> dict[str, object]:
        return {"file": str(self._path), "offset": chunk * CHUNK_BYTES, "problem": problem.value}
