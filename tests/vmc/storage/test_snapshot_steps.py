"""Every replica gets a snapshot, and its files stay for as long as anything needs them."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.snapshots import Snapshot, imported_snapshot_id, snapshot_image
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.snapshots.space import rollback_bytes
from plasmacloud.vmc.storage.shared.disks.snapshot_steps import Commit, Fetch, Remove, find_uses, next_step

ID = "0123456789abcdef"
VOLUMES = frozenset({"", "data"})
TAKING = Snapshot(id=ID, name="s", uuid="u", disk="web-u", pool="p", taker="a", servers=("a", "b"))
READY = replace(TAKING, sizes={"": 512, "data": 512}, holders=("a", "b"))
DELETED = replace(READY, deleted=True)
WEB = VmSpec(name="web", uuid="u", image="ticker")
COPIES = Copies(vm="web", uuid="u", pool="p", epoch=1, server="a", replica="b", in_sync=True, holders=("a", "b"))
CLONE = VmSpec(name="copy", uuid="c", image=snapshot_image(ID, ""))
CLONE_COPIES = Copies(vm="copy", uuid="c", pool="p", epoch=1, server="c")


def settle(snapshot, files, *, specs=(WEB,), disks=(COPIES,), alive="abc"):
    """Let the live servers take steps until none is left. Return the record and the servers that have files."""
    files = dict.fromkeys(files, VOLUMES) if isinstance(files, str) else dict(files)
    for _ in range(20):
        before = snapshot, dict(files)
        for server in alive:
            if snapshot is not None:
                match next_step(
                    snapshot, find_uses([snapshot], specs, disks)[snapshot.id], server, files.get(server), alive
                ):
                    case Commit(changed):
                        snapshot = changed
                    case Fetch() if any(files.get(name) == VOLUMES for name in set(snapshot.holders) & set(alive)):
                        files[server] = VOLUMES
                    case Remove():
                        del files[server]
        if (snapshot, files) == before:
            return snapshot, "".join(sorted(name for name in files if files[name] == VOLUMES))
    raise AssertionError("the servers never stop taking steps")


def test_a_snapshot_follows_the_replicas():
    moved = replace(COPIES, replica="c", holders=("a", "c"))
    snapshot, files = settle(READY, "ab", disks=[moved])
    assert (snapshot.holders, snapshot.servers, files) == (("a", "c"), ("a", "c"), "ac")


def test_an_old_replica_keeps_a_snapshot_until_the_new_one_has_it():
    assert settle(READY, "ab", disks=[replace(COPIES, replica="c", holders=("a", "c"))], alive="ab") == (READY, "ab")


def test_a_replica_that_falls_out_of_sync_keeps_its_snapshot():
    assert settle(READY, "ab", disks=[replace(COPIES, replica="", in_sync=False)]) == (READY, "ab")


def test_only_the_primary_needs_the_snapshot_of_a_restore_in_place():
    uploaded = replace(DELETED, id=imported_snapshot_id("a"), servers=("a",), holders=("a",))
    specs = [replace(WEB, rollback=f"1:{uploaded.id}")]
    assert settle(uploaded, "a", specs=specs)[1] == "a"
    assert settle(uploaded, "a", specs=specs, disks=[replace(COPIES, server="b", replica="a")])[1] == "ab"


def test_lost_files_are_fetched_again():
    assert settle(READY, {"a": VOLUMES, "b": frozenset({""})})[1] == "ab"
    assert settle(READY, "")[0].holders == ()


def test_an_unfinished_snapshot_is_deleted_only_when_its_taker_has_given_up():
    assert next_step(TAKING, find_uses([TAKING], [WEB], [COPIES])[ID], "b", VOLUMES, "ab") is None
    assert settle(TAKING, "b") == (None, "")
    failed_over = replace(COPIES, server="b", replica="", in_sync=False)
    snapshot, files = settle(TAKING, "b", disks=[failed_over], alive="b")
    assert (snapshot.deleted, snapshot.servers, files) == (True, ("a",), "")


def test_a_deletion_waits_for_an_offline_replica():
    snapshot, files = settle(DELETED, "ab", alive="a")
    assert (snapshot.servers, files) == (("b",), "b")
    assert settle(snapshot, files) == (None, "")


def test_the_record_of_a_deleted_vms_snapshot_does_not_wait_for_a_lost_drive():
    assert settle(READY, "ab", alive="a", disks=[replace(COPIES, deleted=True)]) == (None, "b")


def test_snapshots_go_with_their_vm_but_not_with_an_unreadable_record():
    assert settle(READY, "ab", disks=[replace(COPIES, deleted=True)]) == (None, "")
    assert settle(READY, "ab", specs=[], disks=[]) == (None, "")
    assert settle(READY, "ab", specs=[]) == (READY, "ab")


def test_a_clone_keeps_the_snapshot_of_a_deleted_vm_until_all_its_volumes_exist():
    clone = replace(CLONE, volumes=(Volume(name="data", image=snapshot_image(ID, "data")),))
    snapshot, files = settle(READY, "ab", specs=[clone], disks=[])
    assert (snapshot.deleted, files) == (True, "ab")
    half = replace(CLONE_COPIES, size_bytes=512)
    snapshot, files = settle(snapshot, files, specs=[clone], disks=[half])
    assert files == "abc"
    assert settle(snapshot, files, specs=[clone], disks=[replace(half, volumes={"data": 512})]) == (None, "")


def test_a_rollback_keeps_a_deleted_snapshot_until_it_is_finished():
    web = replace(WEB, rollback=f"1:{ID}")
    assert settle(DELETED, "ab", specs=[web]) == (DELETED, "ab")
    assert settle(DELETED, "ab", specs=[web], disks=[replace(COPIES, restored=web.rollback)]) == (None, "")


BLOCKS = st.frozensets(st.integers(0, 30))


@given(BLOCKS, BLOCKS, BLOCKS)
def test_the_space_needed_for_a_rollback_depends_on_extents_and_reflinks(saved, live, changed):
    def extents(blocks):
        return [(block * 10, 10) for block in sorted(blocks)]

    arguments = extents(saved), extents(live)
    assert rollback_bytes(*arguments, extents(changed), reflinks=False) == 10 * len(saved - live)
    assert rollback_bytes(*arguments, extents(changed), reflinks=True) == 10 * len(saved & changed)
    assert rollback_bytes(*arguments, None, reflinks=True) == 10 * len(saved)
