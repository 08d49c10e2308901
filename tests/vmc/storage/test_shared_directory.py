"""Two servers with one directory, and one whose machine has lost its power."""

import asyncio
import json
import signal
from pathlib import Path

import pytest
from nbd_client import NbdClient
from pool_rig import Pool, serving

from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.storage.builtin.files.shared_directory import mount_problem
from support.wait import DEADLINE_S, wait_until_async


@pytest.mark.parametrize(
    ("mount", "words"),
    [
        ("nfs4 rw,hard,local_lock=none", ""),
        ("ceph rw", ""),
        ("nfs rw,vers=3,hard", "its file system, nfs,"),
        ("fuse.sshfs rw", "fuse.sshfs"),
        ("nfs4 rw,local_lock=flock", "local_lock=flock"),
        ("nfs4 rw,soft,local_lock=none", "soft"),
    ],
)
def test_a_shared_directory_needs_locks_that_fence(mount, words):
    mounts = f"x /mnt/a\\040b autofs rw 0 0\nx /mnt/a\\040b {mount} 0 0\nx / ext4 rw 0 0\nx /mnt/a cifs rw 0 0\n"
    problem = mount_problem(Path("/mnt/a b/pool"), mounts)
    assert words in problem if words else not problem


def test_the_second_server_waits_for_a_frozen_one_and_replaces_a_dead_one(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as first:
            first.process.kill()
            second = Pool(first.client, tmp_path)
            first.process, second.process = first.server("--shared"), second.server("--shared")
            first.process.start()
            await first.spec("web")
            await first.owner("web", 1)
            export, copies = await first.proof("web", 1), await first.copies("web", bool)

            async def says(words):
                return words in (await read_replica_status(first.client)).say(copies)

            second.process.start()
            try:
                await wait_until_async(lambda: says(f"{second.address} is on standby"), explain=first.log)
                first.process.signal(signal.SIGSTOP)
                await wait_until_async(lambda: says("is waiting for its lock"), explain=first.log)
                first.process.signal(signal.SIGCONT)
                async with NbdClient(first.address, export.name) as guest:
                    await guest.write(20, b"still the only server")
                first.process.kill()
                moved = await first.export("web", lambda export: export.address == second.address)
                assert moved.name == export.name
                async with NbdClient(second.address, moved.name) as guest:
                    assert (await guest.read(20)).startswith(b"still the only server")
            finally:
                second.process.stop()

    asyncio.run(main())


def test_a_guest_does_not_resume_on_a_disk_that_lost_cached_writes(store, tmp_path):
    async def main():
        async with serving(store, tmp_path) as pool:
            await pool.spec("web")
            await pool.owner("web", 1)
            await pool.proof("web", 1)
            metadata, boot = pool.disk("web").with_suffix(".json"), Path("/proc/sys/kernel/random/boot_id").read_text()
            pool.process.kill()
            metadata.write_text(metadata.read_text().replace(boot.strip(), "an earlier boot"))
            pool.process.start()
            told = await pool.proof("web", 2)
            assert (told.name, told.writes_lost) == ("", True)
            await pool.owner("web", 3)
            assert (await pool.proof("web", 3)).name
            assert pool.process.stop(DEADLINE_S) == 0
            assert json.loads(metadata.read_text())["unflushed"] is None, "after a clean stop the machine may restart"

    asyncio.run(main())
