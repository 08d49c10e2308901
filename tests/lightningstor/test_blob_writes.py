"""Writing blobs as pieces to disks that fail or hang."""

import asyncio
import contextlib
import itertools
import random
import socket
from types import SimpleNamespace

import msgspec
import pytest

from plasmacloud.base.errors import StorageError
from plasmacloud.base.memory.aligned import AlignedMemory
from plasmacloud.client import KeyValue
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data import packs, stripe_writer
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.peers import DiskCall, DiskPeers
from plasmacloud.lightningstor.data.piece_files import PieceFiles
from plasmacloud.lightningstor.data.stripes import STRIPE_BYTES
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import ObjectDisk, ObjectServer
from plasmacloud.rpc import bulk
from plasmacloud.rpc.bulk import serve_bulk
from support.wait import DEADLINE_S, wait_until_async


@contextlib.asynccontextmanager
async def machines(path, count):
    """Yield the blob layer of a diskless gateway, the disks, and the calls that the disks have received."""
    mirror, disks, calls = SimpleNamespace(view={}), [], []
    async with asyncio.timeout(DEADLINE_S), contextlib.AsyncExitStack() as stack:
        for name in map(str, range(count)):
            disks.append(disk := LocalDisk(PieceFiles(path / name, "ours"), 0))
            stack.callback(disk.close)
            sock = socket.create_server(("127.0.0.1", 0))
            peer = f"127.0.0.1:{sock.getsockname()[1]}"
            server = ObjectServer(name=name, url="", peer=peer, free_bytes={disk.id: 1})
            record = ObjectDisk(id=disk.id, server=name, path="", size_bytes=1)
            for key, value in ((records.SERVERS + name, server), (records.DISKS + disk.id, record)):
                mirror.view[key] = KeyValue(key.encode(), msgspec.json.encode(value), 1, 1, 1, 0)
            answer = DiskPeers({disk.id: disk}, mirror, b"", None).answer

            def counted(method, *message, answer=answer):
                calls.append(method)
                return answer(method, *message)

            await stack.enter_async_context(serve_bulk(sock, counted, b"s", None, AlignedMemory()))
        stack.callback((peers := DiskPeers({}, mirror, b"s", None)).close)
        stack.push_async_callback((blobs := Blobs(peers, 3)).writer.close)
        yield blobs, disks, calls


async def write(blobs, *pieces):
    writer = blobs.begin()
    for piece in pieces:
        if writer.add(piece):
            await writer.write_stripes()
    return await writer.finish()


async def read(blobs, blob):
    return b"".join([stripe async for stripe in blobs.read([blob], 0, blob.size)])


async def hold(disks, counts):
    return await held(disks) == counts


async def held(disks):
    return [len(await disk.names(b"", b"\xff" * 32, 1000)) for disk in disks]


async def refuse(_):
    raise StorageError("it is broken")


@pytest.mark.parametrize(
    "cuts", [[], [STRIPE_BYTES], [1, STRIPE_BYTES - 1, STRIPE_BYTES + 1], range(3000), [2 * STRIPE_BYTES + 5]], ids=str
)
def test_a_blob_round_trips_however_its_body_is_chunked(tmp_path, cuts):
    async def main():
        async with machines(tmp_path, 3) as (blobs, _, _):
            spans = itertools.pairwise([0, *cuts, len(data)])
            assert await read(blobs, await write(blobs, *(data[start:end] for start, end in spans))) == data

    data = random.randbytes(3 * STRIPE_BYTES + len(cuts) % 2)
    asyncio.run(main())


def test_concurrent_writes_are_batched(tmp_path):
    async def main():
        async with machines(tmp_path, 3) as (blobs, disks, made):
            bodies = [random.randbytes(number + 1) for number in range(100)]
            written = await asyncio.gather(*(write(blobs, body) for body in bodies))
            await wait_until_async(lambda: hold(disks, [100] * 3))
            assert (made, blobs.writer.short_writes) == ([DiskCall.PUT_MANY] * 6, 0)
            assert [await read(blobs, blob) for blob in written] == bodies

    asyncio.run(main())


@pytest.mark.parametrize("fault", [refuse, lambda _: asyncio.Event().wait()], ids=["fails", "hangs"])
def test_a_write_avoids_failed_disks_and_needs_two_replicas(tmp_path, fault, monkeypatch):
    async def main():
        async def call_with_timeout(writer, disk, placed):
            """Shorten the timeout only for a hung disk, so that a slow sync does not fail a healthy one."""
            hangs = fault is not refuse and any(each.id == disk.id and each.put is fault for each in disks)
            monkeypatch.setattr(stripe_writer, "ANSWER_S", 0.1 if hangs else DEADLINE_S)
            await call(writer, disk, placed)

        monkeypatch.setattr(stripe_writer.StripeWriter, "_call", call_with_timeout)
        async with machines(tmp_path, 4) as (blobs, disks, _):
            disks[0].put = fault
            await asyncio.gather(*(write(blobs, b"a") for _ in range(20)))
            await wait_until_async(lambda: hold(disks, [0, 20, 20, 20]))
            disks[1].put = fault
            await write(blobs, b"b")
            await wait_until_async(lambda: blobs.writer.short_writes)
            disks[2].put = fault
            with pytest.raises(S3Error, match="fewer than 2 machines"):
                await write(blobs, b"c")

    call = stripe_writer.StripeWriter._call
    asyncio.run(main())


def test_small_pieces_are_not_blocked_by_stalled_large_ones(tmp_path, monkeypatch):
    def stuck(connection):
        if sum(map(len, connection._unsent)) < 1 << 20:
            flush(connection)

    async def main():
        async with machines(tmp_path, 3) as (blobs, _, _):
            large = asyncio.create_task(write(blobs, bytes(1 << 20)))
            for _ in range(2):
                await asyncio.create_task(write(blobs, b"small"))
            assert not large.done()
            large.cancel()

    flush = bulk._Framed._flush
    monkeypatch.setattr(bulk._Framed, "_flush", stuck)
    asyncio.run(main())


def test_a_piece_that_was_damaged_in_transit_is_refused(tmp_path, monkeypatch):
    async def main():
        async with machines(tmp_path, 3) as (blobs, disks, _):
            with pytest.raises(S3Error, match="damaged in transit"):
                await write(blobs, b"a")
            assert await held(disks) == [0, 0, 0]

    monkeypatch.setattr(stripe_writer, "piece_checksum", lambda *_: 1)
    asyncio.run(main())


def test_concurrent_small_blobs_share_id_prefixes_and_spread_over_all_disks(tmp_path):
    async def main():
        async with machines(tmp_path, 4) as (blobs, disks, _):
            written = await asyncio.gather(*(write(blobs, b"%d" % number) for number in range(2000)))
            assert len({blob.id for blob in written}) == 2000
            assert 2000 / 64 <= len({blob.id[:4] for blob in written}) < 40
            assert [await read(blobs, blob) for blob in written[::100]] == [b"%d" % n for n in range(0, 2000, 100)]
            assert min(await held(disks)) > 500
            large = await asyncio.gather(*(write(blobs, bytes(1 << 20)) for _ in range(4)))
            assert len({blob.id[:4] for blob in large}) == 4

    asyncio.run(main())


@pytest.mark.parametrize("count", [3, 6], ids=["copies", "shards"])
def test_a_short_range_reads_only_its_blocks_and_never_returns_damaged_data(tmp_path, monkeypatch, count):
    def read_direct(path, start, length):
        lengths.append(length)
        stored = real_read(path, start, length)
        return bytes(length) if damaged is not None and damaged.setdefault("pack", path) == path else stored

    async def main():
        nonlocal damaged
        async with machines(tmp_path, count) as (blobs, disks, _):
            blob = await write(blobs, data)
            await wait_until_async(lambda: hold(disks, [2] * count))
            for middle in (70_000, STRIPE_BYTES // 4, STRIPE_BYTES, STRIPE_BYTES + 250_001, len(data) - 1):
                for half in (2048, 65_552):  # 4 KiB of an encrypted object can need two segments.
                    lengths.clear()
                    pieces = [piece async for piece in blobs.read([blob], middle - half, middle + half)]
                    assert b"".join(pieces) == data[middle - half : middle + half]
                    assert 0 < sum(lengths) <= 256 << 10
            damaged = {}
            assert await anext(blobs.read([blob], 5, 4101)) == data[5:4101]
            assert sum(disk.damaged for disk in disks) == 1

    data, lengths, damaged, real_read = random.randbytes(STRIPE_BYTES + 1_000_001), [], None, packs.read_direct
    monkeypatch.setattr(packs, "read_direct", read_direct)
    for timer in ("_HEDGE_S", "_RANGE_DEADLINE_S"):
        monkeypatch.setattr(f"{Blobs.__module__}.{timer}", DEADLINE_S)
    asyncio.run(main())


def test_a_range_is_read_from_servers_that_do_not_know_ranges(tmp_path, monkeypatch):
    async def main():
        async with machines(tmp_path, 3) as (blobs, _, _):
            assert await anext(blobs.read([await write(blobs, data)], 5, 9)) == data[5:9]

    data = random.randbytes(1 << 20)
    monkeypatch.setattr(LocalDisk, "get_range", lambda *_: refuse(None))
    asyncio.run(main())
