"""Resyncs between real servers send what differs, keep the old replica usable, and work across releases."""

import asyncio
import contextlib
import filecmp
import random
import re

import msgspec
import pytest
from nbd_client import Guest, NbdClient
from pool_rig import ServerProcess, serving, two_servers

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.model.records import COPIES, Phase, encode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.storage.shared.disks.membership import handed_to
from plasmacloud.vmc.storage.shared.images.connection import ask
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, ReadDisk
from support.releases import PREVIOUS, released
from support.wait import DEADLINE_S, wait_until_async

EXPORT = "web-01234567.g1"
MIB = 1 << 20


def noise(mib, seed=0):
    return random.Random(seed).randbytes(mib * MIB)


def last_resync(pool):
    """Return the compared and the sent size of the last resync."""
    return re.findall(r'finished a replica resync.*compared="(.*?)" sent="(.*?)"', pool.log())[-1]


def same(*pools):
    return all(filecmp.cmp(pools[0].disk("web"), other.disk("web"), shallow=False) for other in pools[1:])


def test_trim_and_write_zeroes_free_space_on_every_replica(store, tmp_path):
    async def main():
        async with (
            two_servers(store, tmp_path, disk_bytes=32 * MIB) as pools,
            NbdClient(pools[0].address, EXPORT) as guest,
        ):
            await guest.fill(2048, noise(16))
            await guest.flush()
            assert all(pool.disk("web").stat().st_blocks * 512 >= 16 * MIB for pool in pools)
            await guest.trim(2048, 8 * MIB)
            await guest.write_zeroes(9 * 2048, 20 * MIB)
            await guest.flush()
            assert all(pool.disk("web").stat().st_blocks * 512 < MIB for pool in pools)
            assert same(*pools)

    asyncio.run(main())


@pytest.mark.extended
def test_only_differences_are_sent_after_restarts_of_either_server_or_both(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path, disk_bytes=128 * MIB) as (first, second):
            async with NbdClient(first.address, EXPORT) as guest:
                await guest.fill(100 * 2048, noise(8))
            for is_clean in (True, True, False):
                primary, other = (first, second)
                if (await first.copies("web", bool)).server != first.server_name():
                    primary, other = other, primary
                if is_clean:
                    primary.process.stop(DEADLINE_S)
                else:
                    primary.process.kill()
                await first.export("web", lambda export, other=other: export.address == other.address)
                async with NbdClient(other.address, EXPORT) as guest:
                    await guest.write(9000, random.randbytes(512))
                other.process.stop(DEADLINE_S)
                for pool in (primary, other):
                    pool.process.start()
                await first.copies("web", lambda copies: copies.in_sync)
                assert last_resync(other)[1] == "4.0 KiB"
                assert same(first, second)
            assert last_resync(first)[0] == "4.0 KiB", "after a clean stop, nothing else is even read"

    asyncio.run(main())


def test_an_interrupted_resync_leaves_the_old_replica_whole_and_an_operator_can_promote_it(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path, disk_bytes=64 * MIB) as (first, second):
            await first.owner("web", 1, phase=Phase.RUNNING)
            async with NbdClient(first.address, EXPORT) as guest:
                await guest.fill(2048, noise(30, seed=1))
            second.process.stop()
            await first.copies("web", lambda copies: not copies.in_sync)
            old = second.disk("web").read_bytes()
            first.process.stop()
            first.process = first.server("--resync-rate", "512KiB")
            first.process.start()
            async with Guest(first.address, EXPORT) as guest:
                await guest.write(1, b"the export is open again")
            async with NbdClient(first.address, EXPORT) as guest:
                await guest.fill(2048, noise(30, seed=2))
            second.process.start()

            async def progress():
                resyncs = (await read_replica_status(first.client)).servers[first.server_name()].resyncs
                return next((each for each in resyncs.values() if each.done_bytes >= 2 * MIB), None)

            report = await wait_until_async(progress, tolerate=KeyError, explain=first.log)
            assert (report.to, report.total_bytes // MIB, report.left_s > 0) == (second.server_name(), 30, True)
            await asyncio.to_thread(first.cli.fails, "pool", "promote", "web", "--accept-data-loss")
            first.process.kill()
            assert second.disk("web").read_bytes() == old

            async def is_gone():
                return first.server_name() not in (await read_replica_status(first.client)).servers

            await wait_until_async(is_gone, explain=first.log)
            await asyncio.to_thread(first.cli.fails, "pool", "promote", "web")
            await asyncio.to_thread(first.cli.ok, "pool", "promote", "web", "--accept-data-loss")
            await first.export("web", lambda export: export.writes_lost and export.generation == 2)
            await first.owner("web", 3)
            assert (await first.proof("web", 3)).address == second.address
            assert second.disk("web").read_bytes() == old

    asyncio.run(main())


def test_with_three_replicas_any_two_servers_may_be_lost(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path, replicas=3) as (first, second):
            third = second.second()
            third.process.start()
            pools = [first, second, third]
            try:
                await first.copies("web", lambda copies: len(copies.complete) == 3)
                for number in range(3):
                    addresses = {pool.address: pool for pool in pools}
                    export = await first.export("web", lambda export, known=addresses: export.address in known)
                    copies = await first.copies("web", bool)
                    assert set(copies.complete) == {pool.server_name() for pool in pools}, "the others stay in sync"
                    async with NbdClient(export.address, EXPORT) as guest:
                        await guest.write(20 + number, b"write %d" % number)
                        assert same(*pools)
                        for earlier in range(number):
                            assert (await guest.read(20 + earlier)).startswith(b"write %d" % earlier)
                    pools.remove(addresses[export.address])
                    addresses[export.address].process.kill()
            finally:
                third.process.stop()

    asyncio.run(main())


def test_a_replica_that_is_no_longer_wanted_is_deleted(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path) as (first, second):
            await first.owner("web", 1, phase=Phase.RUNNING)
            await first.spec("web", replicas=1)
            await first.copies("web", lambda copies: copies.holders == (first.server_name(),))
            assert list(second.disk("web").parent.iterdir()) == []

    asyncio.run(main())


@pytest.fixture(scope="module")
def previous_release(tmp_path_factory):
    return released(PREVIOUS, tmp_path_factory.mktemp("released"))


@pytest.mark.extended
@pytest.mark.real_starts
def test_servers_of_both_releases_replicate_to_each_other_during_an_upgrade_and_its_rollback(
    store, tmp_path, previous_release
):
    acknowledged = {}

    def restart(pool, *, old):
        pool.process.stop()
        argv = pool.server().argv
        pool.process = ServerProcess(
            "pool",
            [*previous_release, *argv[1:]] if old else argv,
            log_path=pool.directory / "pool.log",
            env=pool.server().env,
        )
        pool.process.start()

    async def write_on(pool):
        for number in range(1_000_000):
            sector, data = 2048 + number * 131 % 9000, b"write %d." % number
            while sector not in acknowledged or acknowledged[sector] != data:
                export = await pool.export("web", lambda export: export.name)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(1), Guest(export.address, export.name) as guest:
                        await guest.write(sector, data)
                        acknowledged[sector] = data
            await asyncio.sleep(0.02)
            if done.is_set():
                return

    async def main():
        async with serving(store, tmp_path) as first:
            second = first.second()
            for pool in (first, second):
                restart(pool, old=True)
            await first.spec("web", disk_bytes=8 * MIB)
            await first.owner("web", 1, phase=Phase.RUNNING)
            writer = asyncio.create_task(write_on(first))
            try:
                copies = await first.copies("web", lambda copies: copies.in_sync)
                for pool, old in [(first, False), (second, True), (first, True), (first, False), (second, False)]:
                    await asyncio.to_thread(restart, pool, old=old)
                    copies = await first.copies("web", lambda now, then=copies: now.in_sync and now.epoch > then.epoch)
                await wait_until_async(lambda: len(acknowledged) > 5)
                done.set()
                await asyncio.wait_for(writer, DEADLINE_S)
                data = first.disk("web").read_bytes()
                assert [at for at, written in acknowledged.items() if not data.startswith(written, at * 512)] == []
                assert same(first, second)
            finally:
                await cancel_all(writer)
                second.process.stop()
                print(first.log(), second.log(), sep="\n---\n")

    done = asyncio.Event()
    asyncio.run(main())


def test_a_replaced_primary_offers_no_copy_of_its_outdated_replica(store, tmp_path):

    async def main():
        async with two_servers(store, tmp_path) as (first, second):
            await first.client.put(REPLICA_HOLD, "")
            first.process.stop()
            copies = await first.copies("web", bool)
            alone = msgspec.structs.replace(handed_to(copies, second.server_name()), holders=(second.server_name(),))
            await first.client.put(COPIES + "web-01234567", encode_record(alone))
            first.process.start()

            async def address():
                return (
                    (await image_servers(first.client)).get("default", ())
                    if first.log().count("registered") > 1
                    else None
                )

            second.process.stop()
            places = await wait_until_async(address, tolerate=ImageRefused, explain=first.log)
            for place in places:
                with pytest.raises(ImageRefused):
                    await ask(place, ReadDisk(disk="web-01234567"))

    asyncio.run(main())
