"""`plasma pool scrub` on real storage servers, and the repair of snapshots and images when they are used."""

import asyncio
import json
import os
import re

import pytest
from nbd_client import SECTOR, NbdClient
from pool_rig import guest, replicated, serving
from replica_rig import DATA, flip

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.vmc.model.records import Phase, Volume
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.service.snapshots import operations, rollback
from plasmacloud.vmc.storage.builtin.files.crc_file import crc_path
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from support.wait import DEADLINE_S, wait_until, wait_until_async

pytestmark = pytest.mark.usefixtures("long_leases")
BAD_AT = 2 * CHUNK_BYTES


async def scrub(pool, *flags):
    """Run a scrub, and return the exit code, the number of repaired chunks, and the kinds of damaged files."""
    result = await asyncio.to_thread(pool.cli, "pool", "scrub", "--within", f"{DEADLINE_S}s", "-o", "json", *flags)
    servers = json.loads(result.stdout)["servers"].values()
    damaged = {damage["subject"]["kind"] for server in servers for damage in server["damage"]}
    return result.exit_code, sum(server["last"]["repaired_chunks"] for server in servers), damaged


async def status_when(pool, condition):
    async def look():
        servers = (await read_replica_status(pool.client)).servers.values()
        return next((server.scrub for server in servers if condition(server.scrub)), None)

    return await wait_until_async(look, explain=pool.log)


def copies_on(pool):
    """Return a server's files of the volume, the snapshot and the image that hold `DATA`, but no draft."""
    patterns = ("disks/web-*@data.raw", f"snapshots/{'?' * 16}/volume-data.raw", "images/.stored/noise*/noise.raw")
    return [path for pattern in patterns for path in (pool.directory / "pool").glob(pattern)]


def intact(pool):
    try:
        return [path.read_bytes().startswith(DATA) for path in copies_on(pool)]
    except FileNotFoundError:  # A file is being replaced.
        return []


async def check_bad_block_handling(first, second, tmp_path):
    """Export, back up and resolve the data disk, whose block at `BAD_AT` is damaged differently on each replica."""

    async def run(*words):
        result = await asyncio.to_thread(first.cli, *words)
        return result.exit_code, f"4096 bytes at offset {BAD_AT}" in result.stdout + result.stderr

    assert await run("vm", "export-disk", "web", tmp_path / "out.raw", "--disk=data") == (ExitCode.STORAGE, True)
    assert (tmp_path / "out.raw").read_bytes().startswith(DATA[:BAD_AT] + bytes(4096) + DATA[BAD_AT + 4096 :])
    (place := tmp_path / "backups").mkdir()
    for _ in range(2):  # The incremental backup lacks the block too.
        assert await run("backup", "run", "--unencrypted", place, "--vms", "web") == (ExitCode.STORAGE, True)
    assert await run("vm", "snapshot", "create", "web", "two") == (ExitCode.STORAGE, True)
    assert "damaged" in (await asyncio.to_thread(first.cli, "vm", "snapshot", "list", "web")).stdout
    assert await run("vm", "clone", "web", "copy", "--stopped", "--snapshot=two") == (ExitCode.STORAGE, True)
    listing = await asyncio.to_thread(first.cli, "pool", "bad-blocks", "-o", "json")
    (found,) = json.loads(listing.stdout)["vms"]["web"]["ranges"]
    assert (listing.exit_code, found["disk"], found["offset"]) == (ExitCode.STORAGE, "data", BAD_AT)
    keep, chosen = ("pool", "bad-blocks", "web", "--keep", second.server_name()), copies_on(second)[0].read_bytes()
    assert await run(*keep) == (ConfigError.exit_code, True)
    assert copies_on(first)[0].read_bytes() != chosen
    assert await run(*keep, "--accept-data-loss") == (0, False)
    assert copies_on(first)[0].read_bytes() == chosen
    assert await run("backup", "run", "--unencrypted", place, "--vms", "web") == (0, False)
    rolled_back = await asyncio.to_thread(first.cli, "vm", "snapshot", "rollback", "web", "one", "--no-undo")
    assert (rolled_back.exit_code, "the snapshot has bad blocks" in rolled_back.stderr) == (0, True)
    assert await run("pool", "bad-blocks", "web", "--zero", "--accept-data-loss") == (0, False)
    assert not any(any(copies_on(pool)[0].read_bytes()[BAD_AT:][:4096]) for pool in (first, second))


async def check_lost_checksums(first, second, tmp_path):
    """Use the snapshot while no copy has checksums, and again when the second has them back."""
    markers = [pool.directory / "pool" / "checksums-required" for pool in (first, second)]
    await asyncio.to_thread(wait_until, lambda: all(map(os.path.exists, markers)))
    path, other = (copies_on(pool)[1] for pool in (first, second))
    own_crcs, other_crcs = crc_path(path).rename(tmp_path / "own"), crc_path(other).rename(tmp_path / "other")
    for length in (0, path.stat().st_size):
        os.truncate(path, length)
    for words in (
        ("vm", "snapshot", "rollback", "web", "one"),
        ("vm", "export-disk", "web", tmp_path / "lost.raw", "--disk=data", "--snapshot=one"),
        ("pool", "scrub", "--within", f"{DEADLINE_S}s"),
    ):
        result = await asyncio.to_thread(first.cli, *words)
        assert (result.exit_code != 0, "has lost its checksums" in result.stdout + result.stderr) == (True, True)
    volumes = (await operations.read_spec(first.client, "web"))[0].volumes
    clone = Volume(name="clone", image=snapshot_image(path.parent.name, "data"))
    await first.spec("web", running=False, volumes=(*volumes, clone))
    await asyncio.to_thread(wait_until, lambda: re.search("cannot create the disk.*lost its checksums", first.log()))
    other_crcs.rename(crc_path(other))
    await first.copies("web", lambda copies: "clone" in copies.volumes)
    assert next(first.disk("web").parent.glob("*@clone.raw")).read_bytes().startswith(DATA)
    own_crcs.rename(crc_path(path))


def test_volumes_snapshots_and_images_are_repaired_by_scrubs_and_when_they_are_used(store, tmp_path):
    async def main():
        async with replicated(store, tmp_path) as (first, second):

            async def all_intact():
                return intact(first) == intact(second) == [True] * 3

            async with guest(first) as (_, data):
                await data.fill(0, DATA)
            await operations.create_snapshot(first.client, "web", "one", None)
            (tmp_path / "noise.raw").write_bytes(DATA)
            await asyncio.to_thread(
                first.cli.ok, "image", "import", tmp_path / "noise.raw", "--as=noise", "--data-disk"
            )
            await wait_until_async(all_intact, explain=second.log)
            assert await scrub(first) == (0, 0, set())

            for pool, offset in ((first, 9), (second, CHUNK_BYTES)):
                for path in copies_on(pool):
                    flip(path, offset)
            assert await scrub(first) == (0, 6, set())
            assert await all_intact()

            async with guest(first) as (_, data):
                await data.write(0, b"later")
            for path in copies_on(first)[1:]:
                flip(path, 9)
            volumes = (await operations.read_spec(first.client, "web"))[0].volumes
            await first.spec("web", running=False, volumes=(*volumes, Volume(name="new", image="noise")))
            await first.copies("web", lambda copies: "new" in copies.volumes)
            assert next(first.disk("web").parent.glob("*@new.raw")).read_bytes() == DATA
            await first.owner("web", 2, host="", phase=Phase.STOPPED)
            await rollback.request_rollback(first.client, "web", "one", None, undo=False)
            await first.copies("web", lambda copies: copies.restored)
            assert await all_intact()

            for path in copies_on(second)[1:]:
                status = path.stat()
                os.truncate(path, SECTOR)
                os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
            await wait_until_async(all_intact, explain=second.log)
            await check_lost_checksums(first, second, tmp_path)

            for pool, mask in ((first, 1), (second, 2)):
                for path in copies_on(pool):
                    flip(path, BAD_AT + SECTOR, mask)
            assert await scrub(first) == (ExitCode.STORAGE, 0, {"disk", "snapshot", "image"})
            assert "(one of web)" in (await asyncio.to_thread(first.cli, "pool", "scrub", "--status")).stdout
            assert "3 chunks DAMAGED" in await asyncio.to_thread(first.cli.ok, "pool", "list")
            await first.owner("web", 3)
            async with guest(first, generation=3) as (_, data):
                await data.write(2 * CHUNK_BYTES // SECTOR, b"later")
            await first.owner("web", 4, host="", phase=Phase.STOPPED)
            await check_bad_block_handling(first, second, tmp_path)
            assert "internal error" not in first.log() + second.log()

    asyncio.run(main())


def test_a_scrub_obeys_its_rate_can_be_cancelled_survives_a_restart_and_runs_on_a_schedule(store, tmp_path):
    def restart(pool, *flags):
        pool.process.stop(DEADLINE_S)
        pool.process = pool.server(*flags)
        pool.process.start()

    async def main():
        async with serving(store, tmp_path) as pool:
            restart(pool, "--scrub-rate", "1B", "--scrub-interval", "0")
            await pool.spec("web")
            await pool.owner("web", 1)
            async with NbdClient(pool.address, (await pool.proof("web", 1)).name) as disk:
                await disk.write(1, b"data")
            assert "does not exist" in await asyncio.to_thread(pool.cli.fails, "pool", "scrub", "other")
            await asyncio.to_thread(pool.cli.ok, "pool", "scrub")
            await status_when(pool, lambda status: status.running and status.running.done_bytes)
            await asyncio.to_thread(pool.cli.ok, "pool", "scrub", "--cancel")
            assert (await status_when(pool, lambda status: status.cancelled)).last is None
            assert "its scrub was cancelled" in await asyncio.to_thread(pool.cli.ok, "pool", "scrub", "--status")
            await asyncio.to_thread(pool.cli.ok, "pool", "scrub")
            interrupted = (await status_when(pool, lambda status: status.running and status.running.done_bytes)).running
            restart(pool)
            assert (await status_when(pool, lambda status: status.last)).last.started_ns == interrupted.started_ns
            restart(pool, "--scrub-interval", "1s")
            await status_when(pool, lambda status: status.last.started_ns != interrupted.started_ns)

    asyncio.run(main())
