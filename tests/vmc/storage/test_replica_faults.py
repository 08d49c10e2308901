"""A flush reaches the disks of both replicas, and a replica whose disk fails leaves the in-sync set."""

import asyncio
import contextlib
import filecmp
import sys

import pytest
from nbd_client import SECTOR, Failed, Gone, NbdClient
from pool_rig import Pool, ServerProcess, serving

from plasmacloud.sandbox.disks.protocol import SyncAction
from plasmacloud.sandbox.disks.syncs import SupervisedSyncs, syncs_problem

EXPORT = "web-01234567.g1"


def start_inside(pool: Pool, prefix, pass_fds=()) -> None:
    argv = [*prefix, *pool.server().argv]
    pool.process = ServerProcess("pool", argv, log_path=pool.directory / "pool.log", pass_fds=pass_fds)
    pool.process.start()


@contextlib.asynccontextmanager
async def replicated(store, directory, start_primary, start_secondary):
    async with serving(store, directory) as primary:
        primary.process.stop()
        await primary.tolerate_stalls()
        start_primary(primary)
        await primary.spec("web", disk_bytes=16 << 20)
        await primary.owner("web", 1)
        await primary.proof("web", 1)
        secondary = primary.second()
        start_secondary(secondary)
        try:
            await primary.copies("web", lambda copies: copies.in_sync)
            yield primary, secondary
        finally:
            secondary.process.stop()
            print(primary.log(), secondary.log(), sep="\n---\n")  # shown when the test fails


@contextlib.asynccontextmanager
async def supervised(store, directory):
    """Yields both servers and the supervisor of their disks, which knows them as `primary` and `secondary`."""
    if problem := syncs_problem():
        pytest.skip(problem)
    with contextlib.closing(SupervisedSyncs(directory / "supervisor.log")) as disks:

        def starter(name):
            return lambda pool: start_inside(
                pool, disks.inside(name, [pool.directory / "pool"], io_uring=False), [disks.nodes.fileno()]
            )

        async with replicated(store, directory, starter("primary"), starter("secondary")) as (primary, secondary):
            await secondary.wait_for_checkpoint("web")
            yield primary, secondary, disks


async def fail_a_flush(guest: NbdClient, disks: SupervisedSyncs, node: str) -> None:
    """Write to sector 5000 and have its flush fail on one server."""
    await disks.request(node, SyncAction.FAIL)
    await guest.write(4000, b"flushed")
    await guest.flush()  # the supervisor lets the first sync pass
    await guest.write(5000, b"not flushed")
    with pytest.raises((Failed, Gone)) if node == "primary" else contextlib.nullcontext():
        await guest.flush()
    await disks.request(node, SyncAction.PASS)


def test_a_flushed_write_survives_a_power_cut_of_both_servers(store, tmp_path):
    async def main() -> None:
        async with supervised(store, tmp_path) as (primary, secondary, disks):
            async with NbdClient(primary.address, EXPORT) as guest:
                await guest.write(4000, b"flushed")
                await guest.flush()
                await disks.request("primary", SyncAction.LIE)  # A periodic sync must not save the next write.
                await guest.write(5000, b"not flushed")
            primary.process.kill()
            secondary.process.kill()
            dropped = [(await disks.power_off(node)).dropped for node in ("primary", "secondary")]
            assert dropped[0].dropped_bytes >= SECTOR, "the power cut must have been real"
            for pool in (primary, secondary):
                assert pool.disk("web").read_bytes().startswith(b"flushed", 4000 * SECTOR)

    asyncio.run(main())


def test_a_secondary_whose_sync_fails_is_dropped_and_gets_a_full_resync(store, tmp_path):
    async def main() -> None:
        async with (
            supervised(store, tmp_path) as (primary, secondary, disks),
            NbdClient(primary.address, EXPORT) as guest,
        ):
            before = await primary.copies("web", lambda copies: copies.in_sync)
            await fail_a_flush(guest, disks, "secondary")
            await primary.copies("web", lambda copies: copies.in_sync and copies.epoch > before.epoch)
            await guest.flush()
            assert "what=changes" not in primary.log()
            assert filecmp.cmp(primary.disk("web"), secondary.disk("web"), shallow=False)
            assert "internal error" not in primary.log() + secondary.log()

    asyncio.run(main())


def test_a_primary_whose_sync_fails_hands_over_and_gets_a_full_resync(store, tmp_path):
    async def main() -> None:
        async with supervised(store, tmp_path) as (primary, secondary, disks):
            async with NbdClient(primary.address, EXPORT) as guest:
                await fail_a_flush(guest, disks, "primary")
            moved = await primary.export("web", lambda export: export.address == secondary.address)
            assert moved.name == EXPORT, "the guest is not restarted"
            async with NbdClient(secondary.address, EXPORT) as guest:
                await guest.flush()
                assert (await guest.read(5000)).startswith(b"not flushed")
                await primary.copies("web", lambda copies: copies.in_sync)
                await guest.write(6000, b"on both again")
                await guest.flush()
            assert 'what="whole disk"' in secondary.log()
            assert filecmp.cmp(primary.disk("web"), secondary.disk("web"), shallow=False)
            assert "internal error" not in primary.log() + secondary.log()

    asyncio.run(main())


def test_the_guest_is_restarted_if_a_sync_of_its_only_replica_fails(store, tmp_path):
    async def main() -> None:
        async with supervised(store, tmp_path) as (primary, secondary, disks):
            secondary.process.stop()
            await primary.copies("web", lambda copies: not copies.in_sync)
            async with NbdClient(primary.address, EXPORT) as guest:
                await fail_a_flush(guest, disks, "primary")
            await primary.export("web", lambda export: export.writes_lost)
            await primary.owner("web", 3)
            async with NbdClient(primary.address, (await primary.proof("web", 3)).name) as guest:
                assert (await guest.read(4000)).startswith(b"flushed")
                await guest.write(5000, b"again")
                await guest.flush()

    asyncio.run(main())


UNREADABLE = """
import errno, os, runpy, sys

flag, sys.argv = sys.argv[1], sys.argv[4:]

def failing(read):
    def call(descriptor, *arguments):
        if os.path.exists(flag) and os.readlink(f"/proc/self/fd/{descriptor}").endswith(".raw"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(descriptor, *arguments)
    return call

os.pread, os.preadv = failing(os.pread), failing(os.preadv)
runpy.run_module("plasmacloud", run_name="__main__")
"""


def test_a_primary_that_cannot_read_hands_over_and_returns_once_it_can(store, tmp_path):
    flag = tmp_path / "unreadable"

    def start_primary(pool):
        start_inside(pool, [sys.executable, "-c", UNREADABLE, str(flag)])

    async def main() -> None:
        async with replicated(store, tmp_path, start_primary, lambda pool: pool.process.start()) as (
            primary,
            secondary,
        ):
            async with NbdClient(primary.address, EXPORT) as guest:
                await guest.write(5000, b"acknowledged")
                await guest.flush()
                flag.touch()
                with pytest.raises((Failed, Gone)):
                    await guest.read(5000)
            moved = await primary.export("web", lambda export: export.address == secondary.address)
            assert moved.name == EXPORT, "the guest is not restarted"
            async with NbdClient(secondary.address, EXPORT) as guest:
                assert (await guest.read(5000)).startswith(b"acknowledged")
                flag.unlink()
                await primary.copies("web", lambda copies: copies.in_sync)
            assert filecmp.cmp(primary.disk("web"), secondary.disk("web"), shallow=False)
            assert "internal error" not in primary.log() + secondary.log()

    asyncio.run(main())
