"""A flush reaches the disks of both replicas, and a replica whose disk fails leaves the in-sync set."""

import asyncio
import contextlib
import filecmp
import functools
import sys

import pytest
from nbd_client import SECTOR, Failed, Gone, Guest, NbdClient
from pool_rig import Pool, ServerProcess, serving

from plasmacloud.base.tasks import cancel_all
from plasmacloud.sandbox.disks.protocol import SyncAction
from plasmacloud.sandbox.disks.small_disk import SmallDisk, small_disks_problem
from plasmacloud.sandbox.disks.syncs import SupervisedSyncs, syncs_problem
from support.wait import wait_until_async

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


def test_a_full_secondary_leaves_the_in_sync_set_before_a_write_is_acknowledged_without_it(store, tmp_path):
    if problem := small_disks_problem():
        pytest.skip(problem)

    async def main(disk: SmallDisk) -> None:
        async with (
            replicated(
                store, tmp_path, lambda pool: pool.process.start(), lambda pool: start_inside(pool, disk.inside(None))
            ) as (primary, _),
            NbdClient(primary.address, EXPORT) as guest,
        ):
            await disk.fill()
            await guest.fill(20_000, b"x" * (1 << 20))  # This is more than a discarded change log can free.
            assert not (await primary.copies("web", lambda copies: True)).in_sync
            await guest.write(30_000, b"the guest keeps running")
            assert not (await primary.copies("web", lambda copies: True)).in_sync
            await disk.free()
            await primary.copies("web", lambda copies: copies.in_sync)

    with contextlib.closing(SmallDisk("secondary", tmp_path / "second" / "pool", tmp_path)) as disk:
        asyncio.run(main(disk))


@pytest.mark.extended
def test_losing_the_secondary_at_any_step_of_a_full_resync_leaves_the_guest_writing(store, tmp_path):
    async def write_on(primary: Pool, first_sector: int) -> None:
        async with Guest(primary.address, EXPORT) as guest:
            for number in range(1_000_000):
                await guest.write(first_sector + number % 1000 * 8, b"write %d" % number)
                await asyncio.sleep(0.002)

    def start(pool: Pool) -> None:
        pool.process.start()

    async def main() -> None:
        async with replicated(store, tmp_path, start, start) as (primary, secondary):

            async def resyncs_exceed(count: int) -> bool:
                return primary.log().count("starting a replica resync") > count

            writers = [asyncio.create_task(write_on(primary, sector)) for sector in range(4096, 4100)]
            try:
                for delay_s in (0.0, 0.03, 0.0):
                    resyncs = primary.log().count("starting a replica resync")
                    secondary.process.kill()
                    secondary.disk("web").unlink()
                    secondary.process.start()
                    await wait_until_async(functools.partial(resyncs_exceed, resyncs), explain=primary.log)
                    await asyncio.sleep(delay_s)
                await primary.copies("web", lambda copies: copies.in_sync)
                assert not any(writer.done() for writer in writers)
            finally:
                await cancel_all(*writers)
            async with NbdClient(primary.address, EXPORT) as guest:
                await guest.flush()
            assert "internal error" not in primary.log()

    asyncio.run(main())


@pytest.mark.parametrize("node", ["primary", pytest.param("secondary", marks=pytest.mark.extended)])
def test_a_replica_whose_disk_hangs_is_left_behind_and_returns(store, tmp_path, node):
    async def main() -> None:
        async with supervised(store, tmp_path) as (primary, secondary, disks):
            healthy = secondary if node == "primary" else primary
            async with NbdClient(primary.address, EXPORT) as guest:
                await guest.write(4000, b"before the hang")
                await disks.request(node, SyncAction.DELAY, delay_ms=12_000)
                with pytest.raises(Gone) if node == "primary" else contextlib.nullcontext():
                    await guest.write(4001, b"unsynced")  # A periodic sync may have covered the first write.
                    await guest.flush()
            await disks.request(node, SyncAction.PASS)
            await primary.export("web", lambda export: export.address == healthy.address)
            async with NbdClient(healthy.address, EXPORT) as guest:
                await guest.write(5000, b"during the hang")
                await guest.flush()
                assert (await guest.read(4000)).startswith(b"before the hang")
            assert "not respond" in primary.log()
            await primary.copies("web", lambda copies: copies.in_sync)
            assert filecmp.cmp(primary.disk("web"), secondary.disk("web"), shallow=False)

    asyncio.run(main())


@pytest.mark.extended
def test_no_replica_is_dropped_while_all_disks_are_slow(store, tmp_path):
    async def main() -> None:
        async with (
            supervised(store, tmp_path) as (primary, _, disks),
            NbdClient(primary.address, EXPORT) as guest,
        ):
            before = await primary.copies("web", lambda copies: copies.in_sync)
            await guest.write(4000, b"slow")
            for node in ("primary", "secondary"):
                await disks.request(node, SyncAction.DELAY, delay_ms=7000)
            await guest.write(4001, b"unsynced")  # A periodic sync may have covered the first write.
            await guest.flush()
            for node in ("primary", "secondary"):
                await disks.request(node, SyncAction.PASS)
            assert await primary.copies("web", bool) == before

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


def test_a_primary_at_its_floor_refuses_a_write_and_hands_over_to_a_secondary_with_space(store, tmp_path):
    if problem := small_disks_problem():
        pytest.skip(problem)

    async def main(disk: SmallDisk) -> None:
        async with (
            replicated(
                store, tmp_path, lambda pool: start_inside(pool, disk.inside(None)), lambda pool: pool.process.start()
            ) as (primary, _),
            NbdClient(primary.address, EXPORT) as guest,
        ):
            before = await primary.copies("web", lambda copies: copies.in_sync)
            await disk.fill()
            with pytest.raises((Failed, Gone)):
                await guest.fill(20_000, b"x" * (1 << 20))
            await primary.copies("web", lambda copies: copies.server == before.replica)

    with contextlib.closing(SmallDisk("primary", tmp_path / "pool", tmp_path)) as disk:
        asyncio.run(main(disk))
