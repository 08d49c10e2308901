"""Memory that a disk can take as it is (``man 2 open``, O_DIRECT), and that is not zeroed before each use."""

import contextlib
import ctypes
import mmap
import weakref
from collections.abc import Iterable
from typing import Final

BLOCK_BYTES: Final = 4096
SLAB_BYTES: Final = 8 << 20
MOST_SLABS: Final = 4


def padded(length: int) -> int:
    """To whole blocks."""
    return -(-length // BLOCK_BYTES) * BLOCK_BYTES


def huge_pages(length: int) -> mmap.mmap:
    """Where the kernel has them: each is one segment for a disk, not 512."""
    memory = mmap.mmap(-1, length, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def is_aligned(view: memoryview) -> bool:
    """Whether it is known to begin with a block."""
    return bool(view) and not view.readonly and not ctypes.addressof(ctypes.c_char.from_buffer(view)) % BLOCK_BYTES


class AlignedMemory:
    """Cuts views from a few slabs, for one thread. A slab is used again when the last view of it has gone.

    One view keeps its whole slab; so there are never more than `MOST_SLABS`, and beyond them memory is ordinary.
    """

    def __init__(self) -> None:
        self._slabs: dict[mmap.mmap, weakref.ref[ctypes.Array[ctypes.c_char]]] = {}
        self._rest = memoryview(b"")

    def take(self, length: int, *, lead: int = 0) -> memoryview:
        """With whatever was there. A block begins behind its first ``lead`` bytes."""
        start = padded(lead) - lead
        end = start + length
        if len(self._rest) < end <= SLAB_BYTES:
            self._begin_slab()
        if len(self._rest) < end:
            return memoryview(bytearray(length))
        view, self._rest = self._rest[start:end], self._rest[padded(end) :]
        return view

    def join(self, pieces: Iterable[bytes | memoryview], length: int) -> memoryview:
        """``length``: of them all."""
        view, at = self.take(length), 0
        for piece in pieces:
            view[at : at + len(piece)] = piece
            at += len(piece)
        assert at == length, "the rest would be somebody else's bytes"
        return view

    def _begin_slab(self) -> None:
        self._rest = memoryview(b"")
        slab = next((slab for slab, owner in self._slabs.items() if owner() is None), None)
        if slab is None:
            if len(self._slabs) == MOST_SLABS:
                return
            slab = huge_pages(SLAB_BYTES)
        owner = (ctypes.c_char * SLAB_BYTES).from_buffer(slab)  # every view refers to this
        self._slabs[slab], self._rest = weakref.ref(owner), memoryview(owner).cast("B")
