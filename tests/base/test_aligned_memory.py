"""Aligned memory is not reused while a view refers to it, and the number of slabs is bounded."""

import random

from plasmacloud.base.memory.aligned import MOST_SLABS, SLAB_BYTES, AlignedMemory, is_aligned


def test_a_view_and_its_slices_keep_their_bytes():
    rng, memory, kept = random.Random(1), AlignedMemory(), []
    for number in range(400):
        length, lead = rng.choice([5000, 300_001, 2 << 20]), rng.choice([0, 13, 4096, 4100])
        view = memory.take(length, lead=lead)
        view[:] = bytes([number % 256]) * length
        kept.append((view[lead:], number % 256, length - lead))
        if len(kept) > 5:
            view, byte, length = kept.pop(rng.randrange(len(kept)))
            assert view.tobytes() == bytes([byte]) * length


def test_slabs_are_reused_and_limited_in_number():
    memory = AlignedMemory()
    assert all(is_aligned(memory.take(3 << 20, lead=13)[13:]) for _ in range(100))
    kept = [memory.take(SLAB_BYTES)[:1] for _ in range(MOST_SLABS + 2)]
    assert [isinstance(view.obj, bytearray) for view in kept] == [False] * MOST_SLABS + [True] * 2
    del kept[0]
    assert is_aligned(memory.take(1))
    assert len(memory.take(SLAB_BYTES + 1)) == SLAB_BYTES + 1


def test_pieces_are_joined():
    assert AlignedMemory().join([b"ab", b"", memoryview(b"cde")[1:]], 4) == b"abde"
