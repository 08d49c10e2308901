"""The stages of a disk copy, and the streams that carry it."""

import asyncio
import os
import threading
from unittest import mock
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.base.files.uncached import DIRECT_BYTES, write_uncached
from plasmacloud.vmc.storage.builtin.files import sharing_copy
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images import pipeline
from plasmacloud.vmc.storage.shared.images.importing import receive_writes
from plasmacloud.vmc.storage.shared.images.pipeline import Piece, store, transfer, without_zeros
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, WriteExtents
from plasmacloud.vmc.storage.shared.images.streams import BulkReader
from support.virtual_time import in_virtual_time
from support.wait import DEADLINE_S


async def stream(items):
    for item in items:
        if isinstance(item, Exception):
            raise item
        yield item


def batches(count):
    return [[Piece("", offset, b"x")] for offset in range(count)]


def test_a_copy_reads_writes_and_syncs_at_the_same_time(monkeypatch):
    monkeypatch.setattr(pipeline, "SYNC_BYTES", 1)
    together, synced = threading.Barrier(3, timeout=DEADLINE_S), []

    async def read():
        for (piece,) in batches(3):
            if piece.offset == 2:
                await asyncio.to_thread(together.wait)
            yield [piece]

    def sync(last, written_bytes):
        synced.append((last.end, written_bytes))
        if last.offset == 0:
            together.wait()

    asyncio.run(store(read(), lambda piece: piece.offset == 1 and together.wait(), sync))
    assert synced == [(1, 1), (2, 2), (3, 3)]


@pytest.mark.parametrize("stage", ["write", "sync"])
@pytest.mark.parametrize("failing", range(3))
@in_virtual_time
async def test_an_error_of_any_write_or_sync_fails_the_copy(monkeypatch, stage, failing):
    def fail(piece, *_):
        if piece.offset == failing:
            raise OSError("injected")

    monkeypatch.setattr(pipeline, "SYNC_BYTES", 1)
    with pytest.raises(OSError, match="injected"):
        await store(stream(batches(3)), **{"write": lambda _: None, "sync": lambda *_: None, stage: fail})


@in_virtual_time
async def test_a_failed_source_lets_the_last_write_end_and_a_cancellation_does_not():
    written = []

    async def write(item):
        written.append(await asyncio.sleep(10, item))

    with pytest.raises(EOFError):
        await transfer(stream([1, EOFError()]), write)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(transfer((await asyncio.sleep(1 + 60 * it, it) for it in range(2)), write), 5)
    await asyncio.sleep(100)
    assert written == [1]


@in_virtual_time
async def test_zeros_are_left_out_and_the_rest_keeps_its_checksums():
    async def read():
        yield Piece("", CHUNK_BYTES, data, block_crcs(data))
        for seconds in (0, 60):
            yield Piece("", await asyncio.sleep(seconds, 1 << 30), bytes(CHUNK_BYTES), bytes(64))

    first, last, counted = os.urandom(CHUNK_BYTES), os.urandom(5000), []
    data = first + bytes(CHUNK_BYTES) + last
    assert [batch async for batch in without_zeros(read(), counted.append)] == [
        [Piece("", CHUNK_BYTES, first, block_crcs(first)), Piece("", 3 * CHUNK_BYTES, last, block_crcs(last))],
        [Piece("", 1 << 30, b"\0")],
    ]
    assert counted == [len(data), CHUNK_BYTES, CHUNK_BYTES]


@pytest.mark.parametrize(
    ("extents", "lengths"),
    [
        ([(0, 4096)], [8]),
        ([(512, 4096)], [4]),
        ([(0, 512)], [4]),
        ([(0, 4096), (4096, 512)], [4]),
        ([(0, 4096)], [4, 4]),
    ],
)
@in_virtual_time
async def test_checksums_that_do_not_fit_their_blocks_are_refused(extents, lengths):
    session = AsyncMock(**{"receive.return_value": WriteExtents(extents=extents, crcs=tuple(map(bytes, lengths)))})
    with pytest.raises(ImageRefused, match="do not fit its blocks"):
        await anext(receive_writes(session, {"": 8192}))


@given(
    st.lists(st.tuples(st.binary(min_size=1, max_size=9), st.booleans())), st.lists(st.integers(0, 20)), st.booleans()
)
def test_a_bulk_reader_returns_its_data_in_order_however_it_arrives(arrivals, lengths, is_reset):
    async def feed(reader):
        for data, waits in arrivals:
            reader.feed_data(data)
            if waits:
                await asyncio.sleep(0)
        if is_reset:
            await is_read.wait()
            reader.set_exception(ConnectionResetError())
        else:
            reader.feed_eof()

    async def main():
        feeding, rest = asyncio.create_task(feed(reader := BulkReader())), b"".join(data for data, _ in arrivals)
        for length in (each for each in lengths if each <= len(rest)):
            assert await reader.readexactly(length) == rest[:length]
            rest = rest[length:]
        is_read.set()
        with pytest.raises(ConnectionResetError if is_reset else EOFError):
            await reader.readexactly(len(rest) + 1)
        await feeding

    is_read = asyncio.Event()
    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))


def test_a_copy_that_bypasses_the_cache_writes_only_long_aligned_runs_directly(tmp_path):
    expected = bytearray(5 * DIRECT_BYTES)
    (copy := SharingCopy(tmp_path / "copy.raw", len(expected))).bypasses_cache = True
    writes = [(7, 100), (CHUNK_BYTES, DIRECT_BYTES + 9), (2 * DIRECT_BYTES + 1, DIRECT_BYTES), (4 * DIRECT_BYTES, 4096)]
    with mock.patch.object(sharing_copy, "write_uncached", wraps=write_uncached) as direct:
        for offset, length in writes:
            expected[offset : offset + length] = data = os.urandom(length)
            copy.write(offset, data)
    copy.finish()
    assert [call.args[1] for call in direct.call_args_list] == [CHUNK_BYTES]
    assert (tmp_path / "copy.raw").read_bytes() == expected
    assert copy.crcs.read(0, len(expected)) == block_crcs(expected)
