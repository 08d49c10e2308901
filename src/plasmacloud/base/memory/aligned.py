"""Reusable block-aligned buffers for direct I/O (``man 2 open``, O_DIRECT)."""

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
    """Round ``length`` up to whole blocks."""
    return -(-length // BLOCK_BYTES) * BLOCK_BYTES


def huge_pages(length: int) -> mmap.mmap:
    """Map anonymous memory, with huge pages if available: a huge page is one I/O segment instead of 512."""
    memory = mmap.mmap(-1, length, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def aligned_buffer(length: int) -> memoryview:
    """Return zeros from the heap, which reuses freed memory. The kernel would allocate each page of a new mapping."""
    memory = bytearray(length + BLOCK_BYTES)
    start = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % BLOCK_BYTES
    return memoryview(memory)[start : start + length]


def is_aligned(view: memoryview) -> bool:
    """Return whether the view is known to start on a block boundary."""
    return bool(view) and not view.readonly and not ctypes.addressof(ctypes.c_char.from_buffer(view)) % BLOCK_BYTES


class AlignedMemory:
    """A single-threaded allocator of aligned views. A slab is reused once its last view is released.

    One view keeps its whole slab alive, so slabs are limited to `MOST_SLABS`; beyond that, ordinary memory is used.
    """

    def __init__(self) -> None:
        self._slabs: dict[mmap.mmap, weakref.ref[ctypes.Array[ctypes.c_char]]] = {}
        self._rest = memoryview(b"")

    def take(self, length: int, *, lead: int = 0) -> memoryview:
        """Return an uninitialized buffer in which offset ``lead`` falls on a block boundary."""
        start = padded(lead) - lead
        end = start + length
        if len(self._rest) < end <= SLAB_BYTES:
            self._begin_slab()
        if len(self._rest) < end:
            return memoryview(bytearray(length))
        view, self._rest = self._rest[start:end], self._rest[padded(end) :]
        return view

    def join(self, pieces: Iterable[bytes | memoryview], length: int) -> memoryview:
        """Copy ``pieces``, which total ``length`` bytes, into one buffer."""
        view, at = self.take(length), 0
        for piece in pieces:
            view[at : at + len(piece)] = piece
            at += len(piece)
        assert at == length, "the pieces do not fill the buffer, which would expose stale data"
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
