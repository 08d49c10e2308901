"""Two storage servers of one pool: acknowledged writes survive the death of either."""

import asyncio
import contextlib
import functools
import os
import signal

import pytest
from nbd_client import Failed, Gone, Guest, NbdClient
from pool_rig import Pool, Wire, two_servers

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.model.failover_settings import LEASE_KEY
from plasmacloud.vmc.model.records import COPIES, DRAINS, EXPORTS, OWNERS, VMS, Phase
from plasmacloud.vmc.model.replica_status import read_replica_status
from support.wait import DEADLINE_S, wait_until_async


def test_vm_show_and_pool_list_report_the_replica_state(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            names = first.server_name(), second.server_name()
            shown = await asyncio.to_thread(first.cli.ok, "vm", "show", "web")
            assert f"in sync on {names[0]} and {names[1]}" in shown
            assert "1, 1 in sync" in await asyncio.to_thread(first.cli.ok, "pool", "list")
            second.process.stop()
            await first.copies("web", lambda copies: not copies.in_sync)
            alone = await asyncio.to_thread(first.cli.ok, "vm", "show", "web")
            assert f"one copy, on {names[0]}: the pool has no other server online" in alone

    asyncio.run(main())


def test_the_secondary_takes_over_when_the_primary_is_killed(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            async with NbdClient(first.address, "web-01234567.g1") as guest:
                await guest.write(20, b"on both")
                first.process.kill()
                with pytest.raises(Gone):
                    await guest.write(20, b"never acknowledged")
            moved = await first.export("web", lambda export: export.address == second.address)
            assert (moved.generation, moved.name) == (1, "web-01234567.g1"), "the guest goes on, without a restart"
            assert moved.closed == ()
            async with NbdClient(second.address, moved.name) as guest:
                assert (await guest.read(20)).startswith(b"on both")

    asyncio.run(main())


def test_a_primary_that_lost_its_file_leaves_an_out_of_sync_replica_alone(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            async with NbdClient(first.address, "web-01234567.g1") as guest:
                await guest.write(20, b"the last copy of this")
            second.process.stop()
            await first.copies("web", lambda copies: not copies.in_sync)
            first.process.stop()
            first.disk("web").unlink()
            kept = second.disk("web").read_bytes()
            assert kept[20 * 512 :].startswith(b"the last copy of this")
            second.process.start()
            first.process.start()
            await first.export("web", lambda export: "is missing on" in export.problem)
            await first.spec("other")  # by the time this disk is in sync, a resync of the lost one would have begun
            await first.owner("other", 1)
            await first.copies("other", lambda copies: copies.in_sync)
            assert not first.disk("web").exists()
            assert second.disk("web").read_bytes() == kept

    asyncio.run(main())


def test_many_disks_are_taken_over_at_once(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            names = [f"vm{number}" for number in range(8)]
            await asyncio.gather(*(first.spec(name) for name in names))
            await asyncio.gather(*(first.owner(name, 1) for name in names))
            await asyncio.gather(*(first.copies(name, lambda copies: copies.in_sync) for name in names))
            first.process.kill()
            moved = [first.export(name, lambda export: export.address == second.address) for name in names]
            assert {export.generation for export in await asyncio.gather(*moved)} == {1}

    asyncio.run(main())


def test_a_replica_that_hangs_is_left_behind(store, tmp_path):
    async def main() -> None:
        async with (
            two_servers(store, tmp_path) as (first, second),
            Guest(first.address, "web-01234567.g1") as guest,
        ):
            await first.use_default_timers()
            processes = (second.process.pid, *second.workers())
            for pid in processes:
                os.kill(pid, signal.SIGSTOP)
            try:
                await guest.write(20, b"alone")
                await first.copies("web", lambda copies: not copies.in_sync)
            finally:
                for pid in processes:
                    os.kill(pid, signal.SIGCONT)
            await first.copies("web", lambda copies: copies.in_sync)
            assert second.disk("web").read_bytes()[20 * 512 :].startswith(b"alone")

    asyncio.run(main())


def test_a_primary_reconnects_to_its_secondary_after_their_connections_were_reset(store, tmp_path):
    async def main() -> None:
        async with (
            Wire() as wire,
            two_servers(store, tmp_path, wire) as (first, second),
            Guest(first.address, "web-01234567.g1") as guest,
        ):
            await first.client.put(LEASE_KEY, '{"lease_s": 60}')
            await guest.write(20, b"before")
            before = await first.copies("web", lambda copies: copies.in_sync)
            wire.reset()
            await guest.write(20, b"after")
            after = await first.copies("web", lambda copies: copies.in_sync)
            assert (after.server, after.term > before.term) == (before.server, True)
            assert "reconnecting the replicas" in first.log()
            assert second.disk("web").read_bytes()[20 * 512 :].startswith(b"after")

    asyncio.run(main())


def test_a_deletion_reaches_a_secondary_that_was_down(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            second.process.kill()
            await first.copies("web", lambda copies: not copies.in_sync)
            await first.owner("web", 1, "", Phase.STOPPED)
            await first.spec("web", deleted=True)
            await first.export("web", lambda export: export.disk_removed)
            for prefix in (VMS, OWNERS, EXPORTS):  # as the controller does then
                await first.client.delete(prefix + "web")
            assert second.disk("web").exists()
            second.process.start()

            async def gone() -> bool:
                return not (await first.client.get(COPIES, prefix=True)).kvs

            await wait_until_async(gone, explain=second.log)
            assert not list((tmp_path / "pool" / "disks").iterdir())
            assert not list((tmp_path / "second" / "pool" / "disks").iterdir())

    asyncio.run(main())


def test_a_vm_can_be_deleted_when_the_server_of_its_disk_is_gone(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            second.process.kill()
            await first.copies("web", lambda copies: not copies.in_sync)
            first.process.kill()
            second.process.start()
            await first.owner("web", 1, "", Phase.STOPPED)
            await first.spec("web", deleted=True)
            await first.export("web", lambda export: export.disk_removed)

    asyncio.run(main())


def test_the_newest_replica_is_served_after_a_store_restore(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path) as (first, second):
            await first.owner("web", 1, phase=Phase.RUNNING)
            before = [(await first.client.get(key, prefix=True)).kvs[0] for key in (COPIES, EXPORTS)]
            first.process.kill()
            moved = await first.export("web", lambda export: export.address == second.address)
            async with NbdClient(second.address, moved.name) as guest:
                await guest.write(20, b"after the take-over")
                for kv in before:
                    await first.client.put(kv.key, kv.value)
                await first.export("web", lambda export: export.address == second.address)
                await guest.write(20, b"goes on")

    asyncio.run(main())


def test_a_disk_leaves_drained_hosts_under_a_guest_that_does_not_pause(store, tmp_path):
    async def main() -> None:
        async with two_servers(store, tmp_path, disk_bytes=64 << 20) as (first, second):
            await first.owner("web", 1, phase=Phase.RUNNING)
            second.process.stop()
            first.process.stop()
            for pool, host in ((first, "a"), (second, "b")):
                pool.process = pool.server("--host", host)
                pool.process.start()
            written = 0
            for drained, other, to in (("a", "b", second), ("b", "a", first)) * 2:
                await first.client.delete(DRAINS + other)
                await first.client.put(DRAINS + drained, '{"disks": true}')
                async with asyncio.timeout(DEADLINE_S):
                    while (export := await first.proof("web", 1)).address != to.address:
                        with contextlib.suppress(Gone, Failed, ConnectionError):
                            async with NbdClient(export.address, export.name) as guest:
                                while written < 100_000:
                                    await guest.write(2000 + written, b"write %d." % written)
                                    written += 1
                await first.copies("web", lambda copies: copies.in_sync)
            data = first.disk("web").read_bytes()
            assert written
            assert [n for n in range(written) if not data.startswith(b"write %d." % n, (2000 + n) * 512)] == []

    asyncio.run(main())


def test_a_secondary_leaves_drained_hosts_and_every_write_completes(store, tmp_path):
    async def write_on(first: Pool, sector: int) -> None:
        async with Guest(first.address, "web-01234567.g1") as guest:
            for number in range(1_000_000):
                await guest.write(sector, b"write %d" % number)

    async def main() -> None:
        async with two_servers(store, tmp_path, disk_bytes=8 << 20) as (first, second):
            await first.owner("web", 1, phase=Phase.RUNNING)
            second.process.stop()
            pools = {"a": second, "b": second.second()}
            for host, pool in pools.items():
                pool.process = pool.server("--host", host)
                pool.process.start()
            writers = [asyncio.create_task(write_on(first, sector)) for sector in range(2000, 2004)]
            try:
                for drained, other in (("a", "b"), ("b", "a")) * 2:
                    await first.client.delete(DRAINS + other)
                    await first.client.put(DRAINS + drained, '{"disks": true}')
                    await wait_until_async(functools.partial(has_copy, first, other), explain=first.log)
                assert "internal error" not in first.log()
                assert [each for each in writers if each.done()] == []
            finally:
                await cancel_all(*writers)
                pools["b"].process.stop()

    async def has_copy(first: Pool, host: str) -> bool:
        places = await read_replica_status(first.client)
        return any(places.is_safe(it) and places.servers[it.replica].host == host for it in places.copies.values())

    asyncio.run(main())
