"""A storage server keeps its guarantees when its worker processes die or hang."""

import asyncio
import os
import signal

import psutil
import pytest
from nbd_client import Gone, Guest, NbdClient, is_open
from pool_rig import has_ended, serving, two_servers

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.hang_clock import read_activity
from plasmacloud.vmc.storage.builtin.files.links import Links
from plasmacloud.vmc.storage.builtin.settings import parse_workers
from support.wait import wait_until

WEB, DB = "web-01234567.g1", "db-01234567.g1"


def freeze(pid):
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: read_activity(pid).is_stopped)


def holds(pool, sector, data):
    return pool.disk("web").read_bytes()[sector * 512 :].startswith(data)


def test_a_fence_waits_for_the_end_of_a_frozen_worker_and_workers_die_with_their_server(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            for count, name in enumerate(("web", "db"), 1):
                await pool.spec(name)
                await pool.owner(name, 1)
                await pool.proof(name, 1)
                assert len(pool.workers()) == count, "a worker starts with its first disk"
            frozen, other = pool.workers()
            async with NbdClient(pool.address, WEB) as web, NbdClient(pool.address, DB) as db:
                await web.write(20, b"acknowledged")
                freeze(frozen)
                late = asyncio.create_task(web.write(20, b"fenced"))
                await pool.owner("web", 2)
                await db.write(20, b"during")
                export = await pool.proof("web", 2)
                assert has_ended(frozen)
                with pytest.raises(Gone):
                    await late
                await db.write(21, b"after")
            assert holds(pool, 20, b"acknowledged")
            assert not await is_open(pool.address, WEB)
            assert await is_open(pool.address, export.name)

            workers = pool.workers()
            assert str(tmp_path / "pool" / "lock") in {file.path for file in psutil.Process(other).open_files()}
            freeze(other)
            pool.process.kill()
            wait_until(lambda: all(map(has_ended, workers)))

    asyncio.run(main())


def test_replicas_survive_killed_workers_and_one_that_cannot_be_replaced(store, tmp_path):
    async def main():
        async with two_servers(store, tmp_path) as (first, second), Guest(first.address, WEB) as guest:
            for sector, pool in enumerate((first, second), 20):
                before = await first.copies("web", lambda copies: copies.in_sync)
                os.kill(pool.workers()[0], signal.SIGKILL)
                await guest.write(sector, b"repeated")
                await first.copies("web", lambda copies, old=before: copies.in_sync and copies.epoch > old.epoch)
                assert holds(first, sector, b"repeated")
                assert holds(second, sector, b"repeated")

            await guest.write(22, b"last")
            worker = psutil.Process(first.workers()[0])
            freeze(template := worker.ppid())
            worker.kill()
            await first.export("web", lambda export: export.address == second.address)
            assert holds(second, 22, b"last")
            os.kill(template, signal.SIGKILL)
            wait_until(lambda: not first.process.running)
            assert "the process that starts storage workers has failed" in first.log()

    asyncio.run(main())


def test_the_trash_of_a_dead_worker_is_emptied_except_for_files_in_use(tmp_path):
    links, folder = Links(tmp_path), tmp_path / "hdd" / "plasma-s" / "disks"
    for directory in (folder, tmp_path / "disks"):
        directory.mkdir(parents=True)
    drafts = in_use, unfinished, _of_another_worker = [links.begin(folder, "web.raw") for _ in range(3)]
    for draft in drafts:
        draft.file.touch()
    (tmp_path / "disks" / "web.raw").symlink_to(in_use.file)  # The worker died just before it replaced this file.
    links.recover({in_use.entry, unfinished.entry})
    links.empty_trash(folder)
    assert [draft.file.exists() for draft in drafts] == [True, False, True]


@pytest.mark.parametrize(("cores", "workers"), [(1, 1), (4, 2), (64, 32), (256, 64)])
def test_the_automatic_number_of_workers_follows_the_cores(monkeypatch, cores, workers):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cores))
    assert parse_workers("auto") == workers


@pytest.mark.parametrize("text", ["", "-1", "1.5", "65", "many"])
def test_an_invalid_number_of_workers_is_refused(text):
    with pytest.raises(ConfigError, match="not a number of workers"):
        parse_workers(text)
