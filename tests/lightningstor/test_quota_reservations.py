"""The quotas of buckets and projects refuse an upload before its data is stored, on all servers together."""

import asyncio
import contextlib

import msgspec
import pytest
from memory_objects import Objects, begin_upload, enable_versioning, signed
from msgspec.structs import replace

from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata import quotas
from support.memory_store import asynchronous

QUOTA = 100_000
of_both_kinds = pytest.mark.parametrize("kind", ["bucket", "project"])


async def limit(objects, kind, *buckets):
    await objects.client.put(LIMITS + "shop", msgspec.json.encode(ProjectLimits(bucket_bytes=QUOTA)))
    change = {"project": "shop"} if kind == "project" else {"quota_bytes": QUOTA}
    for name in buckets:
        await objects.s3.ok(f"PUT /{name}")
        await objects.s3.catalog.update_bucket(name, lambda bucket: replace(bucket, **change))


@contextlib.asynccontextmanager
async def announcing(gateway, line, size):
    """Send only a request's head. Yield the first status, and a function that sends the body and returns the last."""

    async def status():
        return int((await reader.readuntil(b"\r\n\r\n"))[9:12])

    async def finish():
        writer.write(bytes(size))
        return await status()

    headers = signed(line, bytes(size)) | {"content-length": size, "expect": "100-continue"}
    reader, writer = await gateway.connect()
    with contextlib.closing(writer):
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        writer.write(f"{line} HTTP/1.1\r\n{head}\r\n".encode())
        yield await status(), finish


async def stored_pieces(objects):
    await objects.settle()
    return len(await objects.disks["a"].names(b"", b"\xff" * 32, 100))


@of_both_kinds
@asynchronous
async def test_refused_uploads_parts_and_copies_store_nothing(tmp_path, kind):
    async with Objects(tmp_path) as objects:
        s3, copy = objects.s3, {"x-amz-copy-source": "data/large"}
        await s3.ok("PUT /data/large", bytes(QUOTA + 1))
        await limit(objects, kind, "small")
        part = f"PUT {(await begin_upload(s3, '/small/parts'))[0]}&partNumber=2"
        before = await stored_pieces(objects)
        for line in ("PUT /small/key", part):
            async with announcing(s3, line, 2 << 20) as (status, _):
                assert status == 403
            assert (await s3.ask(line, b"", copy)).code == "QuotaExceeded"
            chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (QUOTA + 1, bytes(QUOTA + 1))  # of a size that is not announced
            streaming = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}
            assert (await s3.ask(line, chunks, streaming)).code == "QuotaExceeded"
        assert await stored_pieces(objects) == before
        await s3.ok("PUT /small/key", bytes(QUOTA - len(b"part")))


@of_both_kinds
@asynchronous
async def test_an_upload_in_progress_holds_its_space_against_other_servers(tmp_path, kind):
    async with Objects(tmp_path) as objects:
        await limit(objects, kind, "one", "two")
        other = "two" if kind == "project" else "one"
        async with announcing(objects.s3, "PUT /one/first", 60_000) as (status, finish):
            assert status == 100
            async with announcing(objects.other, f"PUT /{other}/second", 40_001) as (status, _):
                assert status == 403
            assert await finish() == 200
        await objects.other.ok(f"PUT /{other}/second", bytes(40_000))


@of_both_kinds
@asynchronous
async def test_concurrent_uploads_fill_a_quota_exactly(tmp_path, kind):
    async with Objects(tmp_path) as objects:
        await limit(objects, kind, "one")
        servers = (objects.s3, objects.other) * 8
        answers = await asyncio.gather(*(it.ask(f"PUT /one/{at}", bytes(10_000)) for at, it in enumerate(servers)))
        assert sorted(answer.code for answer in answers) == ["QuotaExceeded"] * 6 + ["ok"] * 10
        assert await stored_pieces(objects) == 10


@asynchronous
async def test_a_failed_upload_gives_its_space_back_and_an_overwrite_uses_that_of_the_old_object(tmp_path):
    async with Objects(tmp_path) as objects:
        await limit(objects, "bucket", "one")
        wrong = {"x-amz-checksum-crc32": "AAAAAA=="}
        assert (await objects.s3.ask("PUT /one/key", bytes(QUOTA), wrong)).code == "BadDigest"
        for _ in range(2):
            await objects.other.ok("PUT /one/key", bytes(QUOTA))


@asynchronous
async def test_a_project_counts_a_new_bucket_and_a_version_that_shares_its_data(tmp_path, monkeypatch):
    async with Objects(tmp_path) as objects:
        s3, onto_itself = objects.s3, {"x-amz-copy-source": "one/key", "x-amz-metadata-directive": "REPLACE"}
        await limit(objects, "project", "one")
        await s3.ok(*enable_versioning("one"))
        await s3.ok("PUT /one/key", bytes(30_000))
        await limit(objects, "project", "two")
        await objects.other.ok("PUT /two/key", bytes(30_000))
        assert [(await s3.ask("PUT /one/key", b"", onto_itself)).code for _ in range(2)] == ["ok", "QuotaExceeded"]
        assert await quotas.usage_by_project(s3.catalog) == {"shop": 90_000}
        monkeypatch.setattr(quotas, "MAX_BUCKETS", 2)
        with pytest.raises(S3Error, match="at most 2 buckets"):
            await quotas.Quotas(objects.client, s3.catalog).admit_bucket("shop")
