"""A backup is restored into real storage servers: as a further disk, in place, and as a new VM."""

import asyncio
import os

import pytest
from msgspec.structs import replace
from pool_rig import guest, replicated

from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.services import differences, disk_restore
from plasmacloud.backup.services.first_start import await_start
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.backup.services.volume_upload import VolumeUpload
from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.records import OWNERS, VMS, Owner, Phase, encode_record
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.convergence import NotConverging
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots.operations import delete_snapshot, list_snapshots, read_spec
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.shared.images.connection import ask
from plasmacloud.vmc.storage.shared.images.protocol import FindUpload
from support.wait import wait_until, wait_until_async

pytestmark = pytest.mark.usefixtures("long_leases")

SIZE, SECTOR = 1 << 30, 1 << 20


def test_only_the_data_is_restored_and_nothing_is_left_behind(store, tmp_path):
    place = tmp_path / "nas"

    def pool_files(pattern):
        """Search both servers. A recursive glob would fail if a snapshot's directory vanished meanwhile."""
        return [path for directory in (tmp_path, tmp_path / "second") for path in (directory / "pool").glob(pattern)]

    def sectors(pattern):
        """Return the start of the test's sector in each replica of a volume."""
        contents = []
        for path in pool_files(f"disks/{pattern}.raw"):
            with path.open("rb") as file:
                file.seek(SECTOR * 512)
                contents.append(file.read(512).rstrip(b"\0"))
        return contents

    async def until_replicated(pattern, content):
        async def is_done():
            return sectors(pattern) == [content] * 2 and not pool_files("snapshots/*")

        await wait_until_async(is_done, explain=lambda: sectors(pattern))

    async def main():
        async with replicated(store, tmp_path, SIZE) as (pool, _):
            async with guest(pool) as (root, data):
                await root.write(SECTOR, b"system")
                await data.write(SECTOR, b"Monday")
                folder, source = FolderDestination(place / "vms/web"), VmSource("web", None)
                await take_backup(pool.client, folder, source, machine="n1", key=None, trial=True, keep=1)
                await data.write(SECTOR, b"Tuesday")
                await root.write(SECTOR, b"update")
            hold = ("backup", "hold", place, (await folder.backups())[0].name, "--of", "vms/web")
            assert "is held: operator until" in pool.cli.ok(*hold, "--for", "30d")
            assert "is not held" in pool.cli.ok(*hold, "--release")
            in_place = ("backup", "restore-vm", place, "web", "--in-place", "--yes")
            assert "has not been stopped" in pool.cli.fails(*in_place)

            await vms.change(pool.client, "web", hardware=3)
            pool.cli.ok("backup", "attach-disk", place, "web", "--disk", "data", "--to", "web")
            await until_replicated("web-*restored", b"Monday")
            second = ("backup", "attach-disk", place, "web", "--to", "web")
            assert "already has a disk 'data'" in pool.cli.fails(*second, "--name", "data")
            assert "added the disk restored-2" in pool.cli.ok(*second)
            await until_replicated("web-*restored-2", b"system")
            replacing = ("vm", "disk", "replace", "web", "root", "--from-vm", "web", "--from-disk")
            assert "has not been stopped" in pool.cli.fails(*replacing, "restored")

            await vms.stop(pool.client, "web")
            await pool.owner("web", 2, "", Phase.STOPPED)
            assert sectors("web-*data") == [b"Tuesday"] * 2
            # An earlier restore is stuck, because its data was lost together with a primary.
            stuck = replace((await read_spec(pool.client, "web"))[0], rollback=f"1:{'0' * 16}")
            await pool.client.put(VMS + "web", encode_record(stuck))
            await asyncio.to_thread(wait_until, lambda: "no longer exists" in pool.log())
            assert "web is being rolled back" in pool.cli.fails(*replacing[:-2], "other", "--from-disk", "root")
            assert "keeps: root, restored" in pool.cli.ok(*in_place, "--disk", "data", "--dry-run")
            pool.cli.ok(*in_place, "--disk", "data")
            await until_replicated("web-*data", b"Monday")
            assert sectors("web-????????") == [b"update"] * 2
            pool.cli.ok(*in_place)
            (undo,) = await list_snapshots(pool.client, "web")
            pool.cli.ok("vm", "snapshot", "rollback", "web", undo.name, "--no-undo")
            assert sectors("web-????????") == [b"update"] * 2
            pool.cli.ok("vm", "snapshot", "delete", "web", undo.name)
            pool.cli.ok(*in_place, "--no-undo")
            await until_replicated("web-????????", b"system")
            assert "has no disk 'other'" in pool.cli.fails(*replacing, "other")
            assert "cannot replace itself" in pool.cli.fails(*replacing, "root")
            pool.cli.ok(*replacing, "restored")
            assert sectors("web-????????") == [b"Monday"] * 2
            (undo,) = await list_snapshots(pool.client, "web")
            pool.cli.ok("vm", "snapshot", "rollback", "web", undo.name, "--no-undo")
            pool.cli.ok("vm", "snapshot", "delete", "web", undo.name)
            await until_replicated("web-????????", b"system")

            sorted(place.glob("vms/web/chunks/*/*"))[-2].unlink()  # The last one is the page of this data.
            copy = ("backup", "restore-vm", place, "web", "--as", "copy")
            assert "is missing" in pool.cli.fails(*copy)
            result = pool.cli(*copy, "--allow-damaged")
            assert (result.exit_code, f"at offset {SECTOR * 512} of the disk" in result.stdout) == (7, True)
            spec, _ = await read_spec(pool.client, "copy")
            assert spec.declared_image == stuck.image
            (upload,) = [path.stat().st_ino for path in pool_files("snapshots/*/root.raw")]
            with pytest.raises(NotConverging, match="copy was restored, but has not started"):
                await await_start(pool.client, replace(spec, running=True), print, within_s=0)
            owner = Owner(uuid=spec.uuid, generation=1, phase=Phase.FENCING, host="h1")
            await pool.client.put(OWNERS + "copy", encode_record(owner))
            await until_replicated("copy-????????", b"system")
            assert upload in [path.stat().st_ino for path in pool_files("disks/copy-*.raw")]
            assert "restore-" not in pool.cli.ok("image", "list")
            assert "copy is using its disk" in pool.cli.fails(*replacing[:-2], "copy", "--from-disk", "root")

    asyncio.run(main())


def test_a_restore_in_place_sends_only_the_differences_and_continues_an_interrupted_upload(
    store, tmp_path, monkeypatch
):
    place, block, mib = FolderDestination(tmp_path / "nas"), 64 << 10, 1 << 20
    content = b"".join(bytes([1 + number]) * mib for number in range(72))
    generations = iter(range(2, 100))

    async def overwrite(pool, *writes):
        """Start the VM, write to its root disk, and stop it."""
        await vms.start(pool.client, "web")
        await pool.owner("web", generation := next(generations), "h1", Phase.RUNNING)
        async with guest(pool, generation=generation) as (root, _):
            for offset, data in writes:
                for at in range(0, len(data), mib):
                    await root.fill((offset + at) // 512, data[at : at + mib])
        await vms.stop(pool.client, "web")
        await pool.owner("web", next(generations), "", Phase.STOPPED)

    def damage(offset, *directories):
        """Change a byte of some replicas as a drive would, so that no server knows it."""
        for replica in (path for directory in directories for path in directory.glob("pool/disks/web-????????.raw")):
            status = replica.stat()
            with replica.open("r+b") as file:
                os.pwrite(file.fileno(), b"\xff", offset)
            os.utime(replica, ns=(status.st_atime_ns, status.st_mtime_ns))

    async def is_resumable(pool):
        requests = [FindUpload(token=it.token) for it in SnapshotFiles(tmp_path / "pool").uploads().values()]
        servers = (await image_servers(pool.client, "default", None))["default"]
        return any([(await ask(server, request)).upload for request in requests for server in servers])

    async def restore(pool, backup, fails_at=None):
        """Restore in place, check both replicas, and return the progress that was reported."""

        def progress(sent_bytes):
            reported.append(sent_bytes)
            if sent_bytes == fails_at:
                raise PlasmaError("interrupted")

        reported = []
        async with open_chunks(place, backup, None, "vms/web") as reader:
            upload = VolumeUpload(pool.client, reader, None, progress)
            await disk_restore.restore_in_place(upload, "web", print, start=False)
        for directory in (tmp_path, tmp_path / "second"):
            (replica,) = directory.glob("pool/disks/web-????????.raw")
            is_equal = replica.read_bytes() == content.ljust(74 * mib, b"\0")
            assert is_equal, replica
        return reported

    async def main():
        async with replicated(store, tmp_path, 74 * mib) as (pool, _):
            await overwrite(pool, (0, content))
            backup = await take_backup(
                pool.client, place, VmSource("web", None), machine="", key=None, trial=False, keep=1
            )
            changes = (3 * block, b"x" * 512), (70 * mib, bytes(block)), (73 * mib, b"y" * 512)
            await overwrite(pool, *changes)
            assert await restore(pool, backup) == [block, 2 * block]

            async def find_and_write(*arguments):
                found = await differences.find_differences(*arguments)
                await overwrite(pool, *changes)
                return found

            with monkeypatch.context() as patch:
                patch.setattr(disk_restore, "find_differences", find_and_write)
                with pytest.raises(PlasmaError, match="may have changed"):
                    await restore(pool, backup)
            with monkeypatch.context() as patch:
                patch.setattr(differences, "checkpoint_of", lambda *_: "")
                assert await restore(pool, backup) == [block, 2 * block]

            with monkeypatch.context() as patch:
                patch.setattr(differences, "checkpoint_of", lambda *_: "")
                damage(40 * mib, tmp_path, tmp_path / "second")
                assert await restore(pool, backup) == [block]
            damage(50 * mib, tmp_path, tmp_path / "second")
            damage(60 * mib, tmp_path)  # The secondary repairs this one.
            assert 3 * block <= (await restore(pool, backup))[-1] <= 5 * block  # The log has the earlier restores too.

            await overwrite(pool, (0, bytes(len(content))))
            with pytest.raises(PlasmaError, match="interrupted"):
                await restore(pool, backup, fails_at=68 * mib)
            await wait_until_async(lambda: is_resumable(pool))
            assert len(await restore(pool, backup)) == 2
            kept = await list_snapshots(pool.client, "web")
            assert [bool(it.expires_ns) for it in kept] == [True] * 5, "only a restore that has happened keeps a state"
            for undo in kept:
                await delete_snapshot(pool.client, "web", undo.name)
            await wait_until_async(lambda: not [*tmp_path.glob("pool/snapshots/*")])

    asyncio.run(main())
