"""Drive moves and staged resyncs leave one whole volume after a power cut, and no file that is never deleted."""

import os
from contextlib import nullcontext

import pytest
from disk_rig import SIZE, first_bytes, open_files
from drive_rig import Server
from replica_rig import OPEN, write

from plasmacloud.vmc.storage.builtin.drives import bookmarks, move
from plasmacloud.vmc.storage.builtin.engine.sidecar_copy import SidecarCopy
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile
from plasmacloud.vmc.storage.builtin.files.links import Links, data_path, sidecar
from plasmacloud.vmc.storage.builtin.replication import staged_resync
from plasmacloud.vmc.storage.builtin.scrub.checksummer import move_sidecars
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES


def server_with_volume(root, drive):
    server = Server(root, drive)
    server.files.create("", SIZE)
    write(server.files.group, 0, b"a")
    return server


def clean_up(server):
    """Empty the trash as a restarted server does, and return the volume files that are left on all drives."""
    links = Links(server.root / "home")
    links.recover()
    for drive in server.drives.all:
        links.empty_trash(drive.folder)
    return [path for path in server.root.rglob("*.raw") if not path.is_symlink()]


@pytest.mark.parametrize(("source", "target"), [("home", "a"), ("a", "b"), ("a", "home")])
def test_a_move_keeps_the_writes_before_and_after_its_switch(crashes, monkeypatch, source, target):
    server = server_with_volume(crashes.root, source)
    volume = server.volume
    (crashes.root / "home" / "trash").rmdir()
    # The move asks this under the write lock, after its preliminary syncs.
    monkeypatch.setattr(server.files.staged, "is_sealed", lambda: volume.write(CHUNK_BYTES, 1, b"b"))
    with crashes.recording("a..."):
        server.move(target)
        volume.sync()
        crashes.acknowledge("ab..")
        write(server.files.group, 0, b"c")
        volume.sync()
        crashes.acknowledge("cb..")
        assert server.drives_with_data() == [target]

    def recover():
        assert clean_up(server) == [data_path(volume.path)]
        return first_bytes(volume.path)

    crashes.verify(recover)


@pytest.mark.parametrize(("target", "is_busy"), [("home", False), ("b", False), ("b", True)])
def test_a_bookmark_never_claims_more_than_its_draft_has(crashes, monkeypatch, target, is_busy):
    if is_busy:
        monkeypatch.setattr(move, "_BUSY_S", -1)
        monkeypatch.setattr(move.Move, "_switch", lambda *_: False)
    else:
        monkeypatch.setattr(move, "_SYNC_BYTES", 1)
    server = server_with_volume(crashes.root, "a")
    with crashes.recording("a..."), pytest.raises(OSError, match="keeps using") if is_busy else nullcontext():
        server.move(target)

    def recover():
        (links := Links(server.root / "home")).recover()
        for mark in bookmarks.load(links).values():
            assert links.resume(mark.target, mark.token, server.volume.path.name).entry.read_bytes()[:1] == b"a"
        return first_bytes(server.volume.path)

    crashes.verify(recover)


def test_a_move_of_a_stored_file_survives_a_kill_and_then_a_power_cut(crashes):
    server = server_with_volume(crashes.root, "a")
    path = server.volume.path
    with crashes.recording("a..."):
        server.mover("b").stored_file(path)

    def recover():
        assert clean_up(server) == [data_path(path)]
        return first_bytes(path)

    crashes.verify(recover)
    crashes.verify_restarts(recover)


def test_a_published_link_never_leads_to_a_file_without_a_durable_name(crashes):
    server = server_with_volume(crashes.root, "a")
    links, path = server.drives.links, server.volume.path
    with crashes.recording("a..."), links.drafting(data_path(path).parents[1], path.name) as draft:
        with draft.file.open("wb", buffering=0) as file:
            file.write(b"b".ljust(SIZE, b"\0"))
            os.fdatasync(file.fileno())
        links.publish(draft, path)
        crashes.acknowledge("b...")
    crashes.verify(lambda: first_bytes(path))


def test_a_discarded_file_never_leaves_a_dangling_link(crashes):
    server = server_with_volume(crashes.root, "a")
    path = server.volume.path
    with crashes.recording("a..."):
        server.drives.links.discard(path)
        server.drives_with_data()
        crashes.acknowledge([])
    crashes.verify(lambda: first_bytes(path) if path.is_symlink() else clean_up(server))


def test_a_volume_on_a_new_drive_survives_with_its_serial_number(crashes):
    for name in ("home", "a", "b"):
        (crashes.root / name).mkdir()
    with crashes.recording():
        server = server_with_volume(crashes.root, "a")
        server.volume.sync()
        server.files.write_metadata(generation=1)
        crashes.acknowledge(("a...", server.files.metadata.serial))

    def recover():
        files = open_files(crashes.root / "home")
        return (first_bytes(server.volume.path), files.metadata.serial) if files.metadata.generation else None

    crashes.verify(recover)


@pytest.mark.parametrize(("drive", "names"), [("home", ["", "data"]), ("a", [""])])
def test_a_staged_resync_leaves_the_old_disk_or_the_new_one(crashes, drive, names):
    files = Server(crashes.root, drive).files
    volumes = [files.create(name, SIZE) for name in names]
    for volume in volumes:
        volume.write(0, 1, b"o")
    files.group.checkpoint()
    others = len(names) - 1

    class LateWriter:
        @property
        def closed(self):
            """Write after the preliminary sync, which is when the resync asks this."""
            volumes[0].write(2 * CHUNK_BYTES, 1, b"n")
            return False

    with crashes.recording(["o..."] * len(names)):
        files.staged.begin()
        for volume in volumes:
            volume.write(0, 1, b"n")
        files.staged.apply(LateWriter())
        crashes.acknowledge(["n.n."] + ["n..."] * others)
        volumes[0].write(0, 1, b"x")
        volumes[0].sync()
        crashes.acknowledge(["x.n."] + ["n..."] * others)

    def recover():
        restarted = open_files(crashes.root / "home")
        restarted.group.sync()
        restarted.staged.recover()
        return [first_bytes(volume.path) for volume in volumes]

    crashes.verify(recover)
    if not others:
        crashes.verify_restarts(recover)


def test_a_stage_is_applied_completely_after_a_power_cut_between_two_legs_of_its_copy(crashes, monkeypatch):
    monkeypatch.setattr(staged_resync, "_LEG_BYTES", 1)
    files = Server(crashes.root, "home").files
    volume = files.create("", SIZE)
    volume.write(0, 1, b"o")
    files.group.checkpoint()
    with crashes.recording("o..."):
        files.staged.begin()
        volume.write(0, 1, b"n")
        files.staged.apply(OPEN)
        crashes.acknowledge("n...")

    def recover():
        restarted = open_files(crashes.root / "home")
        was_sealed = restarted.staged.is_sealed()
        restarted.staged.recover()
        assert first_bytes(volume.path) == "n..." or not was_sealed
        return first_bytes(volume.path)

    crashes.verify(recover)


@pytest.mark.parametrize("has_map", [True, False])
def test_a_large_stage_that_a_killed_process_has_left_is_applied_as_a_whole(crashes, monkeypatch, has_map):
    if has_map:
        monkeypatch.setattr(staged_resync, "LISTED_BLOCKS", 0)
    files = Server(crashes.root, "home").files
    volume = files.create("", SIZE)
    volume.write(0, 1, b"o")
    files.group.checkpoint()
    with crashes.recording("o..."):
        files.staged.begin()
        for offset in (0, CHUNK_BYTES):
            volume.write(offset, 1, b"n")
        files.staged.recover(keeps=True)
        files.group.sync()
        files.staged.begin()
        volume.stage.adopt_leftovers(volume.file().fileno())
        files.staged.apply(OPEN)
        crashes.acknowledge("nn..")

    def recover():
        open_files(crashes.root / "home").staged.recover()
        return first_bytes(volume.path)

    crashes.verify(recover)


def test_a_drive_that_returns_with_older_data_loses_its_change_log_permanently(crashes):
    server = server_with_volume(crashes.root, "a")
    server.files.write_metadata(shared=True, serial=server.files.metadata.serial + 1)
    log = data_path(server.volume.path).with_suffix(".changes")
    assert log.exists()
    (crashes.root / "a").rename(crashes.root / "away")
    files = open_files(crashes.root / "home")
    (crashes.root / "away").rename(crashes.root / "a")
    with crashes.recording(True):
        assert files.reattach("")
        crashes.acknowledge(False)
    crashes.verify(log.exists)


@pytest.mark.parametrize(("source", "target"), [("home", "a"), ("a", "b"), ("a", "home"), ("a", "a")])
def test_checksums_follow_their_volume_through_a_move_or_the_conversion(crashes, monkeypatch, source, target):
    server, copy = server_with_volume(crashes.root, source), SidecarCopy.copy
    volume = server.volume
    volume.begin_checkpoint(7, pinned=False)()
    for suffix in (".crc", ".changes") if source == target else ():  # This is where release 0.5.0 keeps them.
        sidecar(volume.path, suffix).rename(volume.path.with_suffix(suffix))
    volume.close()
    volume.file()
    monkeypatch.setattr(SidecarCopy, "copy", lambda self: (copy(self), volume.write(CHUNK_BYTES, 1, b"b")))
    with crashes.recording("home" if source == target else source):
        list(move_sidecars(volume)) if source == target else server.move(target)
        crashes.acknowledge(target)
    assert {sidecar(volume.path, it).parent for it in (".crc", ".changes")} == {data_path(volume.path).parent}
    assert volume.certain_crcs(CHUNK_BYTES, 1) == block_crcs(b"b")
    assert (volume.checkpoints(), volume.chunks(7, 0)) == ([7], [1])

    def recover():
        path = sidecar(volume.path, ".crc")
        assert CrcFile(path).read(0, 1) == block_crcs(b"a")
        return path.relative_to(crashes.root).parts[0]

    crashes.verify(recover)
