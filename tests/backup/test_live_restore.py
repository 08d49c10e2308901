"""A live restore as its operator sees it. The simulator's profile ``restores`` covers the faults."""

import asyncio
import contextlib
import os
import time
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from plasmacloud.backup.catalog.administration import delete_destination
from plasmacloud.backup.catalog.registry import SECRETS, Destination
from plasmacloud.backup.chunks.manifest import Chunk, Manifest, Page, Paging, Region, StoredFile
from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader
from plasmacloud.backup.jobs.store import DESTINATIONS
from plasmacloud.backup.services import feeder
from plasmacloud.backup.services.live_restore import LiveSource
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.release_levels import encode_registration
from plasmacloud.guests import ticker
from plasmacloud.sandbox.cloud.plan import roles
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.live_restores import ARRIVALS, LiveRestore, RestoreProgress
from plasmacloud.vmc.model.records import COPIES, POOLS, SERVERS, VMS, VmSpec, decode_record, encode_record
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord
from plasmacloud.vmc.service.pool_capacity import POOL_ALLOCATIONS, PoolFull, check_upload, judge_capacity
from plasmacloud.vmc.service.vms import read_allocator
from plasmacloud.vmc.service.vms.errors import CannotUndo
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState
from plasmacloud.vmc.storage.builtin.engine.arrivals import LOADING
from plasmacloud.vmc.storage.builtin.server.feeder_sessions import FeederSessions
from plasmacloud.vmc.storage.builtin.snapshots.importing import UploadPromises
from plasmacloud.vmc.storage.shared.images import feeding
from support.cloud import Cloud, cloud_timeout
from support.memory_store import MemoryClient, asynchronous
from support.virtual_time import in_virtual_time, running

BLOCK, MIB, REGION = 4096, 1 << 20, 64 << 20
SERVER = DiskServer(name="s1", pool="default", address="a:1", total_bytes=100 * MIB, free_bytes=10 * MIB)
MANIFEST = Manifest(source="vms/db", files={"": StoredFile(MIB, [(0, MIB, 0, 0)])})
ROLLBACK = f"7:{LiveRestore('vm-1-abcd', 'db', '', ('',), 'nas')}"
SPEC = VmSpec(name="db", uuid="u", image="")
DURING = Copies(
    vm="db", uuid="u", pool="default", epoch=1, server="s1", size_bytes=MIB, volumes={ARRIVALS: MIB}, restored=ROLLBACK
)


@pytest.mark.parametrize(
    ("server", "offer", "manifest", "problem"),
    [
        (replace(SERVER, backend="Ceph"), '["nas"]', MANIFEST, "in Ceph, which cannot restore them live"),
        (SERVER, '[""]', MANIFEST, "no backup scheduler can read"),
        (SERVER, '["nas"]', replace(MANIFEST, bad_ranges={"": [(0, 4096)]}), "the backup is incomplete"),
        (replace(SERVER, free_bytes=MIB // 2), '["nas"]', MANIFEST, "has only 512.0 KiB free"),
    ],
)
@asynchronous
async def test_restore_that_cannot_finish_is_refused(server, offer, manifest, problem):
    client = MemoryClient()
    await client.put(f"{SERVERS}default/s1", encode_registration(server))
    await client.put(DESTINATIONS + "n1", offer)
    source = LiveSource(client, Mock(sha256="0" * 64), "nas")
    with pytest.raises(PlasmaError, match=problem):
        await source.for_new_vm(VmSpec(name="db", uuid="u", image="ticker", replicas=1), manifest)


class Pool:
    """Two servers with ``free`` MiB each, and requests for live restores."""

    def __init__(self, *free):
        self.client, self.free = MemoryClient(), dict(zip(("s1", "s2"), free, strict=True))
        self.source = LiveSource(self.client, Mock(sha256="0" * 64), "nas")

    async def publish(self, held=0, **of_primary):
        await self.client.put(DESTINATIONS + "n1", '["nas"]')
        await self.client.put(POOLS + "default", encode_record(PoolRecord(name="default", address="s1:1")))
        for name, free in self.free.items():
            sizes = {"free_bytes": free * MIB, "total_bytes": 1000 * MIB}
            usage = FileSystemUsage(mount="/", margins={}, replicas={SPEC.disk: held * MIB}, **sizes)
            server = replace(SERVER, name=name, host=name, address=f"{name}:1", file_systems=(usage,), **sizes)
            server = replace(server, images=("blank",), **(of_primary if name == "s1" else {}))
            await self.client.put(f"{SERVERS}default/{name}", encode_registration(server))

    @staticmethod
    def manifest(mib):
        return Manifest(source="vms/db", files={"": StoredFile(200 * MIB, [(0, mib * MIB, 0, 0)])})

    async def plan(self, name, mib, replicas=2):
        spec = VmSpec(name=name, uuid=name, image="", replicas=replicas)
        return (await self.source.for_new_vm(spec, self.manifest(mib)))[0]

    async def restore(self, name, mib, replicas=2):
        await self.client.put(VMS + name, encode_record(spec := await self.plan(name, mib, replicas)))
        return spec

    async def placement(self):
        return (await read_allocator(self.client, "default")).placement


@asynchronous
async def test_restores_count_what_earlier_ones_have_yet_to_write_on_every_replica():
    await (pool := Pool(900, 250)).publish()
    first, _ = await pool.restore("a", 100), await pool.restore("b", 100)
    refusal = r"needs 100.0 MiB, but the storage server s2 has only 250.0 MiB free, of which 200.0 MiB is promised"
    with pytest.raises(PoolFull, match=refusal):
        await pool.plan("c", 100)
    with pytest.raises(PoolFull, match=refusal):
        check_upload(await pool.placement(), "default", ["s1", "s2"], 100 * MIB)

    copies = replace(DURING, vm="a", uuid="a", replica="s2", in_sync=True, restored=first.rollback)
    await pool.client.put(COPIES + first.disk, encode_record(copies))
    await pool.client.put(VMS + "a", encode_record(replace(first, rollback="")))
    pool.free["s2"] -= 60
    progress = RestoreProgress(rollback=first.rollback, done_bytes=60 * MIB, total_bytes=100 * MIB)
    await pool.publish(restores={first.disk: progress})
    await pool.plan("c", 50)
    with pytest.raises(PoolFull, match=r"140.0 MiB is promised"):
        await pool.plan("c", 51)
    await pool.client.put(COPIES + first.disk, encode_record(replace(copies, volumes={})))
    await pool.plan("c", 90)


@asynchronous
async def test_restore_goes_to_a_server_whose_space_is_not_promised():
    await (pool := Pool(250, 250)).publish()
    await pool.restore("a", 200, replicas=1)
    await pool.restore("b", 200, replicas=1)
    placement = await pool.placement()
    assert {placement.order(name)[0] for name in "ab"} == {"s1", "s2"}


@asynchronous
async def test_restore_is_checked_again_when_its_vm_is_created_and_counts_running_uploads():
    await (pool := Pool(150, 150)).publish()
    judge_capacity(await pool.placement(), [planned := await pool.plan("a", 100)])
    await pool.publish(uploading_bytes=60 * MIB)
    with pytest.raises(PoolFull, match=r"60.0 MiB is promised"):
        judge_capacity(await pool.placement(), [planned])


@pytest.mark.parametrize(("held", "has_rival", "fits"), [(100, False, True), (40, False, False), (100, True, False)])
@asynchronous
async def test_restore_in_place_needs_room_for_its_growth_before_it_gives_up_the_old_data(held, has_rival, fits):
    async def rival():
        await pool.restore("other", 30)
        await pool.client.put(POOL_ALLOCATIONS + "default", "")

    await (pool := Pool(900, 60)).publish(held)
    await pool.client.put(VMS + "db", encode_record(spec := replace(SPEC, running=False, replicas=2)))
    copies = replace(DURING, size_bytes=200 * MIB, volumes={}, restored="", replica="s2", in_sync=True)
    await pool.client.put(COPIES + spec.disk, encode_record(copies))
    pool.client.before_write(rival if has_rival else None)
    with contextlib.nullcontext() if fits else pytest.raises(PoolFull, match=r"s2 has only 60.0 MiB"):
        await pool.source.overwrite(spec, pool.manifest(150), [""], undo=False)
    stored = decode_record((await pool.client.get(VMS + "db")).first.value, VmSpec)
    assert (bool(stored.rollback), stored.restore_bytes) == (fits, (("", 50 * MIB),) * fits)


@pytest.mark.parametrize(("held", "data", "fits"), [(50, 50, True), (100, 50, False), (50, 100, False)])
@asynchronous
async def test_restore_in_place_counts_its_undo_snapshot_before_it_takes_it(monkeypatch, held, data, fits):
    async def request(client, spec, source, admit, *_, **__):
        return (await admit(replace(spec, rollback=ROLLBACK)))[0]

    await (pool := Pool(900, 60)).publish(held)
    await pool.client.put(VMS + "db", encode_record(spec := replace(SPEC, running=False, replicas=2)))
    copies = replace(DURING, size_bytes=200 * MIB, volumes={}, restored="", replica="s2", in_sync=True)
    await pool.client.put(COPIES + spec.disk, encode_record(copies))
    monkeypatch.setattr("plasmacloud.backup.services.live_restore.request_live_restore", request)
    await pool.source.overwrite(spec, pool.manifest(data), [""], undo=False)
    with contextlib.nullcontext() if fits else pytest.raises(CannotUndo, match=r"needs 100.0 MiB, but .* s2 has only"):
        assert (await pool.source.overwrite(spec, pool.manifest(data), [""])).restore_bytes == (("", data * MIB),)


def test_running_uploads_count_on_their_own_drives_until_their_data_is_written():
    promises = UploadPromises()
    with promises.granted("a", 100) as first, promises.granted("b", 50) as second:
        first |= {1: 70, 2: 30}
        second |= {1: 50}
        assert [promises.on_device(device, besides="b") for device in (1, 2, 3)] == [70, 30, 0]
        promises.note_written("a", 60)
        assert (promises.on_device(1, besides="b"), promises.total_bytes) == (40, 90)
    assert promises.total_bytes == 0


@asynchronous
async def test_block_that_spans_two_chunks_is_sent_whole_and_a_damaged_one_not_at_all():
    class Reader:
        async def read_allocated(self, volume, lost, only, span):
            yield [(0, 4096 + 512)], b"a" * (4096 + 512)
            yield [(4096 + 512, 512), (8192, 512)], b"b" * 1024
            lost((8192 + 512, 512))

    lost = []
    sent = [piece async for piece in feeder._blocks(Reader(), "", [(0, 16384)], lost) if piece[0]]
    assert sent == [
        ([(0, 4096)], b"a" * 4096),
        ([(4096, 4096)], b"a" * 512 + b"b" * 512 + bytes(3072)),
        ([(12288, 4096)], None),
    ]


@pytest.mark.extended
@cloud_timeout
def test_vm_runs_beside_a_damaged_backup_until_the_operator_gives_up_the_lost_blocks(tmp_path):
    (nas := tmp_path / "nas").mkdir()
    (image := tmp_path / "data.raw").write_bytes(data := ticker.IMAGE[:512] + os.urandom(8 * MIB - 512))
    tables = roles("store", "pool", "host", backup={"to": nas, "store-only": True, "unencrypted": True})
    with Cloud(tmp_path, {"h1": tables}, tls=False) as cloud:
        cloud.start()
        cli = cloud.on("h1")

        def restore():
            return cli.json("vm", "show", "copy")["copies"]["restore"]

        cli.ok("image", "import", image, "--as", "data", "--no-cloud-init")
        cli.ok("vm", "create", "ticker", "db", "--disk", "0", "--disk", "8MiB,name=data,image=data")
        cli.ok("vm", "backup", "create", "db")
        large = [path for path in nas.glob("**/vms/db/chunks/*/*") if path.stat().st_size > MIB]
        max(large, key=lambda path: int(path.name)).unlink()

        assert "restoring copy live" in cli.ok("vm", "backup", "restore", "db", "--as", "copy", "--live")
        cloud.wait_until(lambda: "4.0 MiB of the backup are damaged" in restore()["says"], "the damage is reported")
        assert cli.json("vm", "show", "copy")["state"] == "running"
        assert "on which it still depends" in cli("status", "-o", "json").stdout
        assert "live restore of copy" in cli.ok("vm", "backup", "list", "db")
        for command in (
            ("snapshot", "create", "copy", "early"),
            ("clone", "copy", "clone"),
            ("backup", "create", "copy"),
        ):
            assert "still being restored from a backup" in cli.fails("vm", *command)

        assert "damaged in the backup" in cli("pool", "bad-blocks", "copy").stdout
        cli.ok("pool", "bad-blocks", "copy", "--zero", "--accept-data-loss")
        cloud.wait_until(lambda: restore() is None, "the restore ends")
        assert next(tmp_path.glob("h1/pool/disks/copy-*@data.raw")).read_bytes() == data[: 4 * MIB] + bytes(4 * MIB)
        assert "live restore" not in cli.ok("vm", "backup", "list", "db")
        cli.ok("vm", "backup", "create", "copy")


class Backed(ChunkReader):
    """A backup with one block of data at the beginning of each region. It counts the regions that are looked at."""

    def __init__(self, regions, damaged=()):
        self.visits, self._unreadable = 0, damaged
        pages = {number: Region(Chunk(f"b/{number}", b"", 0), BLOCK) for number in range(regions)}
        file = StoredFile(regions * REGION, [], paging=Paging(REGION, pages))
        super().__init__(Mock(), Manifest(source="vms/db", files={"": file}), None)

    def pages(self, name, only, *rest):
        def counting(offset, length):
            self.visits += 1
            return only(offset, length)

        return super().pages(name, counting, *rest)

    async def page(self, region):
        return Page([(int(region.page.name[2:]) * REGION, BLOCK, 0, 0)], [region.page])

    async def _fetch(self, chunk):
        if chunk.name in self._unreadable:
            raise ChunkDamaged("missing")
        return b"d" * BLOCK


@pytest.mark.parametrize("regions", [4, 65536])
@asynchronous
async def test_fetching_a_block_costs_the_same_on_a_full_disk_of_4_tib(regions):
    reader, at = Backed(regions), 2 * REGION
    sent = [piece async for piece in feeder._blocks(reader, "", [(at, 2 * BLOCK)], [])]
    assert sent == [([(at, BLOCK)], b"d" * BLOCK), ([(at + BLOCK, BLOCK)], None)]
    assert reader.visits == 1


@pytest.mark.parametrize(
    ("key", "during", "after"),
    [
        (VMS + "db", replace(SPEC, rollback=ROLLBACK), SPEC),
        (COPIES + SPEC.disk, DURING, replace(DURING, volumes={})),
        (COPIES + SPEC.disk, DURING, replace(DURING, deleted=True)),
    ],
)
@asynchronous
async def test_destination_keeps_its_key_while_a_vm_depends_on_it(key, during, after):
    client, nas = MemoryClient(), Destination(name="nas", place="/nas")
    await client.put(SECRETS + nas.id, "{}")
    await client.put(key, encode_record(during))
    await delete_destination(client, Destination(name="other", place="/other"))
    with pytest.raises(ConfigError, match="still being restored from nas: db"):
        await delete_destination(client, nas)
    assert (await client.get(SECRETS + nas.id)).first
    await client.put(key, encode_record(after))
    await delete_destination(client, nas)
    assert not (await client.get(SECRETS + nas.id)).first


@asynchronous
async def test_request_for_firmware_variables_that_are_gone_does_not_overwrite_the_root_disk():
    client, manifest = MemoryClient(), Manifest(source="vms/db", files={"uefi-vars": StoredFile(MIB, [])})
    await client.put(DESTINATIONS + "n1", '["nas"]')
    await client.put(VMS + "db", encode_record(spec := replace(SPEC, running=False)))
    await client.put(COPIES + spec.disk, encode_record(replace(DURING, volumes={})))
    with pytest.raises(ConfigError, match="no longer has that disk"):
        await LiveSource(client, Mock(sha256="0" * 64), "nas").overwrite(spec, manifest, ["uefi-vars"])


class Primary:
    """A disk that misses one block in each region, and needs 40 ms for a write. A guest waits for ``wanted``."""

    def __init__(self, wanted=()):
        self.filled, self.poll, self._wanted = set(), None, list(wanted)

    async def call(self, call):
        match call:
            case feeding.Poll():
                self.poll = call
                await asyncio.sleep(0.1)
                return feeding.Reply(wanted=self._wanted)
            case feeding.ListMissing(_, offset, end, is_empty):
                return feeding.Reply(missing=[] if is_empty else [(offset, BLOCK)], end=end)
        await asyncio.sleep(0.04)
        self.filled.update(call.ranges)
        return feeding.Reply()


def transfer(primary, reader):
    return feeder._Transfer(primary, reader, ("",), feeder._Attempts()).run()


@in_virtual_time
async def test_guest_that_always_wants_a_block_leaves_the_background_copy_a_share_of_the_time():
    primary, began = Primary([("", 0, BLOCK)]), time.monotonic()
    async with running(transfer(primary, Backed(100))):
        while len(primary.filled) < 100:
            await asyncio.sleep(0.5)
    assert 10 < time.monotonic() - began < 20  # Without the guest, it takes 4 s.


@in_virtual_time
async def test_damaged_data_does_not_count_as_restored():
    async with running(transfer(primary := Primary(), Backed(4, damaged={"b/1"}))):
        await asyncio.sleep(5)
    assert (primary.poll.done_bytes, primary.poll.total_bytes) == (3 * BLOCK, 4 * BLOCK)


@in_virtual_time
async def test_status_reports_a_map_that_cannot_be_loaded():
    """Every request of the guest waits for it."""
    sessions = FeederSessions({DURING.disk: Mock(replica_state=lambda: ReplicaState(live_restore=LOADING))})

    def status():
        return ReplicaStatus({"s1": replace(SERVER, restores=sessions.describe())}, {}).describe_restore(DURING)

    assert status() == "restoring from the backup vm-1, on which it still depends"
    await asyncio.sleep(600)
    assert "held up: its primary replica cannot load the list" in status()
