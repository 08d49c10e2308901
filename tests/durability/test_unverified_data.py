"""Data whose checksums were derived never replaces verified data, whichever replica returns first."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from disk_rig import SIZE, DiskServer, open_files
from msgspec.structs import replace
from replica_rig import BLOCK, DATA, OPEN, checksum, flip, write

from plasmacloud.backup.services import differences
from plasmacloud.cli.storage.bad_blocks import check_exported
from plasmacloud.vmc.model.bad_blocks import UNVERIFIED, Resolution
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service.snapshots.upload import content_of_disk
from plasmacloud.vmc.storage.builtin.decisions.state import DeriveChecksums, Detach
from plasmacloud.vmc.storage.builtin.disk import receiver
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.disk.rollback import restore_volume
from plasmacloud.vmc.storage.builtin.engine import queries
from plasmacloud.vmc.storage.builtin.files.crc_file import provenance_of
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.fetching import fetch_volume
from plasmacloud.vmc.storage.builtin.images.server import ImageRequestHandler
from plasmacloud.vmc.storage.builtin.replication import survey
from plasmacloud.vmc.storage.builtin.replication.verification import mark_all
from plasmacloud.vmc.storage.builtin.scrub import bad_blocks, offers
from plasmacloud.vmc.storage.builtin.sites.sender import Sender
from plasmacloud.vmc.storage.shared.images import rounds
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes
from plasmacloud.vmc.storage.shared.images.protocol import Answer, BadBlock, ImageRefused, SaveImage
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress
from support.memory_store import asynchronous
from support.wait import wait_until_async

OLD, NEW = DATA[: 2 * BLOCK], DATA[2 * BLOCK : 3 * BLOCK]
RECORD = Copies(vm="web", uuid="01234567", pool="default", epoch=1, server="a", history=(("mark", 1),))
IN_SYNC = replace(RECORD, replica="b", in_sync=True)


@contextlib.asynccontextmanager
async def after_the_loss(directory, record, *, keeps_log=False, mask=1):
    """Yield a primary that has derived checksums from a damaged first block, and the intact replica ``b``."""
    for name in "ba":
        files = open_files(directory / name)
        volume = files.create("", SIZE)
        assert not write(files.group, 0, OLD)
        checksum(volume)
        volume.begin_checkpoint(7, pinned=False)()
        files.write_history(RECORD, crcs="kept", shared=True)
        files.group.close()
    volume.checksums.path.unlink()
    if not keeps_log:
        volume.path.with_suffix(".changes").unlink()
    flip(volume.path, 0, mask)
    async with DiskServer(directory / "a") as primary, DiskServer(directory / "b") as intact:
        primary.files.name_witnesses(record)
        assert not primary.files.open_volumes()
        await primary.do(DeriveChecksums())
        await primary.serve()
        yield primary, intact


async def compare(primary, secondary, epoch=1):
    await primary.replicate_to(secondary, epoch)
    await wait_until_async(lambda: primary.disk.replica.mirrors[secondary.name].has_verified)


def contents(*servers):
    return {server.path.read_bytes()[: 2 * BLOCK] for server in servers}


def marks(*servers):
    return {server.files.group.volumes[""].checksums.file.header().provenance for server in servers}


@pytest.mark.parametrize("has_copy", [False, True], ids=["alone", "after a full copy"])
@pytest.mark.parametrize("proof", ["witness", "change log"])
@asynchronous
async def test_a_late_replica_repairs_all_others_and_keeps_the_later_writes(tmp_path, proof, has_copy):
    loss = after_the_loss(tmp_path, IN_SYNC if proof == "witness" else RECORD, keeps_log=proof != "witness", mask=255)
    async with loss as (primary, intact), DiskServer(tmp_path / "c") as new:
        at = BLOCK if proof == "witness" else SIZE - BLOCK
        assert not write(primary.files.group, at, NEW)
        if has_copy:
            await compare(primary, new)
            assert marks(primary, new) == {Provenance.DERIVED}
        await compare(primary, intact, 2)
        servers = (primary, intact, new)[: 2 + has_copy]
        assert contents(*servers) == {OLD[:BLOCK] + (NEW if at == BLOCK else OLD[BLOCK:])}
        assert {server.path.read_bytes()[at : at + BLOCK] for server in servers} == {NEW}
        assert marks(*servers) == {Provenance.ORIGINAL}


@pytest.mark.parametrize("doubt", ["outdated", "read since"])
@asynchronous
async def test_both_versions_of_a_flipped_block_are_kept_if_either_may_be_current(tmp_path, doubt):
    async with after_the_loss(tmp_path, RECORD if doubt == "outdated" else IN_SYNC) as (primary, intact):
        if doubt == "read since":
            async with primary.client() as guest:
                await guest.read(0)
        await compare(primary, intact)
        assert contents(intact) == {OLD} != contents(primary)
        for server in (primary, intact):
            with pytest.raises(BadBlock):
                await asyncio.to_thread(server.files.group.volumes[""].read, 0, BLOCK)


@asynchronous
async def test_an_outdated_replica_does_not_undo_a_write_and_inherits_the_doubt_about_it(tmp_path):
    async with after_the_loss(tmp_path, RECORD, mask=255) as (primary, outdated):
        before = contents(primary)
        await compare(primary, outdated)
        assert (contents(primary, outdated), marks(primary, outdated)) == (before, {Provenance.MIXED})
        await primary.do(Detach("b"))
        await offers._check_verified(primary.disk, "b")


@asynchronous
async def test_unverified_data_is_reported_and_held_back_until_an_operator_accepts_it(tmp_path):
    async with after_the_loss(tmp_path, RECORD) as (primary, _):
        group = primary.files.group
        with pytest.raises(ImageRefused, match="has yet to verify"):
            await offers._check_verified(primary.disk, "b")
        with pytest.raises(OSError, match="its checksums were lost"):
            Sender(group, [""]).call(rounds.Begin())
        source = MomentSource.of(group.capture([""], "", 0))
        assert source.unverified == {""}
        await source.aclose()

        primary.disk.replica.committed(None, RECORD)
        for choice in (None, Resolution(action="zero"), Resolution(action="accept", offset=0)):
            report, _ = await bad_blocks.examine(primary.disk, RECORD, choice)
            assert [each.state for each in report.ranges] == [UNVERIFIED]
        report, _ = await bad_blocks.examine(primary.disk, RECORD, Resolution(action="accept"))
        assert (report.ranges, marks(primary)) == ([], {Provenance.ORIGINAL})
        await offers._check_verified(primary.disk, "b")


@asynchronous
async def test_a_backup_that_opens_a_volume_sees_its_mark(tmp_path):
    async with after_the_loss(tmp_path, RECORD):
        pass
    async with DiskServer(tmp_path / "a") as restarted:
        with contextlib.closing(restarted.files.group.capture([""], "", 0)) as moment:
            assert moment.unverified == {""}


async def save_snapshot(server):
    (path := SnapshotFiles(server.pool.files.directory).path("0" * 16, "")).parent.mkdir(parents=True)
    with contextlib.closing(server.files.group.capture([""], "", 0)) as moment:
        await moment.save("", path)
    return path


async def roll_back(server, snapshot, checkpoint):
    group = server.files.group
    arguments = group, OPEN, group.volumes[""], snapshot, checkpoint, max, server.pool.stored
    await asyncio.to_thread(restore_volume, *arguments)


@asynchronous
async def test_a_rollback_replaces_the_damage_in_blocks_that_were_not_written(tmp_path):
    async with after_the_loss(tmp_path, RECORD, keeps_log=True) as (primary, intact):
        assert 7 in primary.files.group.volumes[""].checkpoints()
        snapshot, primary.pool.stored = await save_snapshot(intact), intact.pool.stored
        await roll_back(primary, snapshot, 7)
        assert contents(primary) == {OLD}


@pytest.mark.parametrize("unverified", [(), ("",)])
@asynchronous
async def test_a_restore_in_place_compares_all_data_of_an_unverified_disk(unverified):
    async def nothing(*_, **__):
        for each in ():
            yield each

    async def extents(_volume, *, changed, within):
        return [] if changed else [within]

    disk = Mock(sizes={"": BLOCK}, incremental={""}, unverified=unverified, extents=extents)
    assert len(await differences._of_volume(disk, Mock(pages=nothing, read_allocated=nothing), "")) == len(unverified)


@asynchronous
async def test_a_snapshot_passes_the_mark_on_to_clones_copies_and_rolled_back_replicas(tmp_path):
    async with after_the_loss(tmp_path, IN_SYNC) as (primary, intact):
        snapshot = await save_snapshot(primary)
        await primary.pool.make_volume(primary.files, "clone", snapshot_image("0" * 16, ""), 0, str)
        assert primary.files.group.volumes["clone"].provenance is Provenance.DERIVED
        primary.files.remove_volume("clone")

        holder = AsyncMock(sizes={"": SIZE}, unverified=("",), extents=AsyncMock(return_value=[]))
        await fetch_volume(holder, "", tmp_path / "copy.raw", [], float)
        assert provenance_of(tmp_path / "copy.raw") is Provenance.DERIVED

        await compare(primary, intact)
        assert marks(primary, intact) == {Provenance.ORIGINAL}
        await roll_back(primary, snapshot, 0)
        assert marks(primary, intact) == {Provenance.DERIVED}


@asynchronous
async def test_a_linked_snapshot_keeps_the_mark_and_copies_with_new_checksums_are_refused(tmp_path, capsys):
    async with after_the_loss(tmp_path, IN_SYNC) as (primary, _):
        (snapshot := await save_snapshot(primary)).with_name("disk").write_text("\n")
        catalog = Mock(directory=primary.pool.files.images, verifier=primary.pool.stored)
        with pytest.raises(ImageRefused, match="the disk is unverified"):
            await ImageRequestHandler(catalog, *[None] * 5)._copy_snapshot(
                SaveImage(name="base", id="0" * 16), tmp_path / "image", CopyProgress()
            )
        await primary.pool.make_volume(primary.files, "clone", snapshot_image("0" * 16, ""), 0, str)
        assert snapshot.stat().st_nlink == 2
        assert primary.files.group.volumes["clone"].provenance is Provenance.DERIVED

    disk = RemoteVolumes(None, Answer(sizes={"": SIZE}, unverified=("",)))
    with pytest.raises(ImageRefused, match="the disk root is unverified"):
        async with content_of_disk(disk, {"data": ""}, "move", "", Mock()):
            pass
    check_exported(tmp_path / "export", [], is_unverified=True)
    assert "may contain damage" in capsys.readouterr().err


@asynchronous
async def test_the_mark_can_be_lifted_beside_a_secondary_of_the_previous_release(tmp_path, monkeypatch):
    decoder = queries._decoder

    def decode(payload):
        query = decoder.decode(payload)
        return replace(query, provenance=None) if isinstance(query, queries.RecordDoubts) else query

    class OldSurvey(survey.SecondarySurvey):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.reply = replace(self.reply, provenance=None)

    monkeypatch.setattr(queries, "_decoder", Mock(decode=decode))
    monkeypatch.setattr(receiver, "SecondarySurvey", OldSurvey)
    async with after_the_loss(tmp_path, RECORD) as (primary, old):
        await compare(primary, old)
        volume = (group := primary.files.group).volumes[""]
        await asyncio.to_thread(mark_all, group, volume, group.links(volume), Provenance.ORIGINAL)
        assert marks(primary) == {Provenance.ORIGINAL}


@asynchronous
async def test_a_repair_is_durable_on_an_unmarked_secondary_once_the_mark_is_lifted(crashes):
    async with after_the_loss(crashes.root, IN_SYNC, mask=255) as (primary, secondary):
        await compare(primary, secondary)
        volume = (group := primary.files.group).volumes[""]
        volume.set_provenance(Provenance.DERIVED)
        with crashes.recording(OLD[:BLOCK]):
            assert not group.write(OPEN, volume, 0, BLOCK, NEW, int)
            await asyncio.to_thread(mark_all, group, volume, group.links(volume), Provenance.ORIGINAL)
            crashes.acknowledge(NEW)
    crashes.verify(lambda: secondary.path.read_bytes()[:BLOCK], lambda allowed, it: len(allowed) > 1 or it == NEW)


def test_an_upgrade_marks_only_the_volumes_whose_checksums_the_previous_release_derived(tmp_path):
    files = open_files(tmp_path)
    volumes = [files.create(name, SIZE) for name in ("", "data")]
    volumes[1].file()
    volumes[1].damage.unverified_blocks = 1
    files.write_metadata(crcs="made")
    files.open_volumes()
    assert [each.provenance for each in volumes] == [Provenance.ORIGINAL, Provenance.DERIVED]
