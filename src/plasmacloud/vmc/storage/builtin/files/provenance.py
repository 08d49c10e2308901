"""Says where the checksums of a volume come from, and which version of a block wins over an unverified one.

The last in-sync replica that has lost its checksums derives new ones, which approve any damage that it has. Its data is
then *unverified*, and so is every copy of it. Such data never replaces verified data that may be current:

- `Provenance` is saved with the checksums. A replica gets its source's mark before the first unverified block.
- Before a resync sends anything to a replica with a better provenance, `choose` judges each block that differs.
- The other blocks have not been written on either replica since they were equal. Once that replica is in sync, they are
  compared too, and a difference can only be damage, so the better provenance wins. Only then is the mark lifted.
- Snapshots inherit the mark, and pass it on to their copies, to clones, and to a volume that is rolled back.
- A replaced replica is not deleted before it has been through such a resync.
- Nothing is sent to a second site, backups count as incomplete, and scrubs fail, until the mark is lifted or an
  operator accepts the data.
"""

from collections.abc import Iterable
from enum import Enum, IntEnum
from typing import Final

from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, Range

FLIPPED_BITS: Final = 2


class Provenance(IntEnum):
    """The origin of a volume's checksums, from the best to the worst."""

    ORIGINAL = 0  # Each was computed when its block arrived in the pool.
    MIXED = 1  # Some have come from a replica that had derived them.
    DERIVED = 2


class Derivation:
    """What has happened to a volume since this process found its checksums lost. It is kept only in memory.

    That loss counts as a power cut, so no guest relies on earlier writes unless they were flushed.
    """

    def __init__(self) -> None:
        self.witnesses = frozenset[str]()
        """The servers that were in sync at the loss, and so have all writes that were flushed before it."""
        self.overwritten = BlockSet()
        """The blocks that were written as a whole, whose checksums are therefore original. It needs the write lock."""
        self.patched = BlockSet()
        self.read = BlockSet()

    def note_writes(self, writes: Iterable[Range]) -> None:
        for offset, length in writes:
            start, end = offset + -offset % BLOCK_BYTES, offset + length - (offset + length) % BLOCK_BYTES
            self.overwritten.add(start, max(0, end - start))
            if (offset | length) % BLOCK_BYTES:
                self.patched.add(offset, length)

    def is_unused(self, block: int) -> bool:
        return not (block in self.overwritten or block in self.patched or block in self.read)


class Choice(Enum):
    """What becomes of an unverified block that differs from a returning replica's verified one."""

    VERIFIED = "verified"  # The returning replica's version replaces it.
    CONFLICT = "conflict"  # Each replica keeps its version as a bad block, until an operator chooses.
    NEWER = "newer"  # It is a later write, of which no verified copy exists.


def choose(unverified: bytes, verified: bytes, *, is_current: bool) -> Choice:
    """Judge a block that may have been written since the replicas were equal, but not as a whole since the loss.

    ``is_current`` means that the returning replica is a witness, and that no guest has used the block since the loss.
    Its version is then a legal result of a power cut. Otherwise it may be outdated, and must not win by itself.
    A version that differs by a few bits is more likely damaged than newer. Nothing tells other damage from a write.
    """
    if is_current:
        return Choice.VERIFIED
    flipped = (int.from_bytes(unverified) ^ int.from_bytes(verified)).bit_count()
    return Choice.CONFLICT if flipped <= FLIPPED_BITS else Choice.NEWER
