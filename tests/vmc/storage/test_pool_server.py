"""`plasma pool serve` as hosts and the controller see it: records in, exports and records out."""

import asyncio
import fcntl
import json
import os
import signal
import sys
from collections.abc import Awaitable, Callable

import pytest
from nbd_client import Gone, NbdClient, is_open
from pool_rig import UUID, serving

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.guests import ticker
from plasmacloud.vmc.model.records import COPIES, EXPORTS, POOLS, Phase, decode_record
from plasmacloud.vmc.model.storage_records import PoolRecord
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until, wait_until_async


def test_a_disk_is_created_fenced_and_deleted(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:
            await pool.spec("web", disk_bytes=1 << 20)
            await pool.owner("web", 1)
            first = await pool.proof("web", 1)
            assert (first.name, first.address, first.closed) == ("web-01234567.g1", pool.address, ())
            assert pool.disk("web").read_bytes() == ticker.IMAGE.ljust(1 << 20, b"\0")
            assert pool.disk("web").stat().st_mode & 0o077 == 0

            async with NbdClient(pool.address, first.name) as old:
                await old.write(20, b"written by the old host")
                await pool.owner("web", 2, "h2")
                second = await pool.proof("web", 2)
                assert (second.name, second.closed) == ("web-01234567.g2", ("web-01234567.g1",))
                assert 0 < second.closed_ns < second.opened_ns
                with pytest.raises(Gone):
                    await old.write(20, b"late")
            async with NbdClient(pool.address, second.name) as new:
                assert (await new.read(20)).startswith(b"written by the old host")

            await pool.owner("web", 2, "", Phase.STOPPED)
            await pool.export("web", lambda export: not export.name)
            assert not await is_open(pool.address, second.name)
            with pool.disk("web").open("r+b") as file:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # Other programs may use it now.
            await pool.spec("web", deleted=True)
            await pool.export("web", lambda export: export.disk_removed)
            assert list((tmp_path / "pool" / "disks").iterdir()) == []

    asyncio.run(main())


def test_a_restored_store_learns_the_highest_generation(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:
            await pool.spec("web")
            await pool.owner("web", 3)
            newest = await pool.proof("web", 3)
            async with NbdClient(pool.address, newest.name) as guest:
                await pool.client.delete(EXPORTS + "web")
                await pool.owner("web", 1, "h2")
                assert (await pool.proof("web", 3)).name == newest.name
                await guest.write(20, b"the guest goes on")
                await pool.owner("web", 4, "h2")
                assert (await pool.proof("web", 4)).closed == (newest.name,)
                with pytest.raises(Gone):
                    await guest.write(20, b"late")

    asyncio.run(main())


def test_a_restart_opens_the_same_generation_also_without_the_store(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:
            await pool.spec("web")
            await pool.owner("web", 3)
            export = await pool.proof("web", 3)

            pool.process.kill()
            alone = pool.server("--endpoints", f"127.0.0.1:{free_ports(1)[0]}")
            alone.start()
            await wait_until_async(lambda: is_open(pool.address, export.name), explain=pool.log)
            alone.kill()

            pool.process.start()
            await wait_until_async(lambda: is_open(pool.address, export.name), explain=pool.log)
            await pool.owner("web", 4, "h2")
            assert (await pool.proof("web", 4)).closed == (export.name,)
            assert not await is_open(pool.address, export.name)

    asyncio.run(main())


def test_a_directory_of_an_older_release_is_served_as_it_was(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:
            await pool.spec("web")
            await pool.owner("web", 3)
            export = await pool.proof("web", 3)
            async with NbdClient(pool.address, export.name) as guest:
                await guest.write(9, b"kept")
            pool.process.kill()
            await pool.client.delete(COPIES, prefix=True)
            (tmp_path / "pool" / "server").unlink()
            metadata = {"vm": "web", "uuid": UUID, "generation": 3}
            pool.disk("web").with_suffix(".json").write_text(json.dumps(metadata).ljust(512))
            pool.process.start()
            await wait_until_async(lambda: is_open(pool.address, export.name), explain=pool.log)
            await pool.owner("web", 4, "h2")
            newer = await pool.proof("web", 4)
            assert newer.closed == (export.name,)
            async with NbdClient(pool.address, newer.name) as guest:
                assert (await guest.read(9)).startswith(b"kept")

    asyncio.run(main())


def test_a_provisioning_failure_is_reported_and_retried(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:
            await pool.spec("web", image="debian")
            await pool.owner("web", 1)
            problem = await pool.export("web", lambda export: export.problem)
            assert (problem.generation, problem.name) == (1, "")
            assert "there is no image 'debian'" in problem.problem

            (tmp_path / "pool" / "images" / "debian.raw").write_bytes(
                (ticker.IMAGE + b"made by hand").ljust(1 << 20, b"\0")
            )
            await pool.export("web", lambda export: export.name)
            assert pool.disk("web").read_bytes().startswith(ticker.IMAGE + b"made by hand")

    asyncio.run(main())


def test_one_server_of_a_pool_advertises_it(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:

            async def registered() -> PoolRecord | None:
                found = (await pool.client.get(POOLS + "default")).first
                return None if found is None else decode_record(found.value, PoolRecord)

            record = await wait_until_async(registered, explain=pool.log)
            assert (record.address, record.images) == (pool.address, ("ticker", "caller", "linux", "blank"))
            second = pool.server("--data-dir", str(tmp_path / "other"), "--listen", f"127.0.0.1:{free_ports(1)[0]}")
            second.start()

            async def told() -> bool:
                return "another server advertises the pool" in pool.log()

            await wait_until_async(told, explain=pool.log)
            pool.process.stop()
            await wait_until_async(lambda: after(registered, pool.address), explain=pool.log)
            second.stop()

    async def after(registered: Callable[[], Awaitable[PoolRecord | None]], address: str) -> bool:
        record = await registered()
        return record is not None and record.address != address

    asyncio.run(main())


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (("--listen", "0.0.0.0:10809"), "disks would cross the network in plain text"),
        (("--listen", "0.0.0.0:10809", "--insecure"), "hosts cannot reach 0.0.0.0:10809"),
        (("--name", "../x"), "is not a valid pool name"),
    ],
)
def test_invalid_flags_are_refused(tmp_path, flags, said):
    argv = [*PLASMA, "pool", "serve", "--data-dir", str(tmp_path / "pool"), *flags]
    server = ManagedProcess("pool", argv, log_path=tmp_path / "log")
    server.start()
    assert server.wait(DEADLINE_S) == 6
    assert said in (tmp_path / "log").read_text()
    assert not (tmp_path / "pool").exists()


WITH_A_SLOW_FETCH = """
import asyncio, os, pathlib, runpy, sys
from plasmacloud.base.compiled import VARIABLE, use_compiled

use_compiled(os.environ.get(VARIABLE))
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog

ImageCatalog.follow = lambda _, slow=pathlib.Path(sys.argv.pop(1)): asyncio.to_thread(slow.read_bytes)
runpy.run_module("plasmacloud", run_name="__main__")
"""


def test_a_stopped_server_keeps_its_directory_locked_while_a_cancelled_copy_may_still_write(store, tmp_path):
    os.mkfifo(slow := tmp_path / "slow")
    argv = [sys.executable, "-c", WITH_A_SLOW_FETCH, str(slow), "pool", "serve", "--endpoints", store]
    argv += ["--data-dir", str(tmp_path / "pool"), "--listen", f"127.0.0.1:{free_ports(1)[0]}"]
    server = ManagedProcess("pool", argv, log_path=(log := tmp_path / "log"))
    server.start()
    try:
        wait_until(lambda: "serving disks" in log.read_text(), explain=log.read_text)
        server.signal(signal.SIGTERM)
        wait_until(lambda: " stopped" in log.read_text(), explain=log.read_text)
        with (tmp_path / "pool" / "lock").open() as lock:
            with pytest.raises(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.close(os.open(slow, os.O_WRONLY | os.O_NONBLOCK))
            assert server.wait(DEADLINE_S) == 0
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        server.kill()


def test_a_host_with_many_vms_is_fenced_at_once(store, tmp_path):
    async def main() -> None:
        async with serving(store, tmp_path) as pool:
            names = [f"vm{number}" for number in range(20)]
            for generation, host in ((1, "h1"), (2, "h2")):
                await asyncio.gather(*(pool.spec(name) for name in names))
                await asyncio.gather(*(pool.owner(name, generation, host) for name in names))
                proofs = await asyncio.gather(*(pool.proof(name, generation) for name in names))
                assert all(proof.name for proof in proofs)
            assert [proof.closed for proof in proofs] == [(f"{name}-01234567.g1",) for name in names]

    asyncio.run(main())
