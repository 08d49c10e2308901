"""The decisions of a storage server whose replica contradicts a restored record."""

from itertools import combinations, permutations

import pytest
from msgspec.structs import replace
from pool_views import amended

from plasmacloud.vmc.controller import next_step as controller
from plasmacloud.vmc.model import inventory
from plasmacloud.vmc.model.devices import CD_PREFIX, Devices
from plasmacloud.vmc.model.disk_history import MAX_BRANCHES, extended, includes, spliced, supersedes
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec, Volume
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.service.promotion import plan_promotion
from plasmacloud.vmc.service.vms import VmError
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Commit,
    MirrorState,
    MirrorView,
    PoolView,
    ReplicaState,
    SaveHistory,
    Share,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import clear_finished_rollback
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Make, Note, Open, Remove, Vm, Write
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec, MakeVolume, RemoveVolume, Restore

SPEC = VmSpec(name="web", uuid="u", image="ticker")
OWNER = Owner(uuid="u", generation=3, phase=Phase.RUNNING, host="h1")
STARTING = replace(OWNER, generation=4, phase=Phase.FENCING)
OPEN = frozenset({3})
BACKUP = Copies(
    vm="web",
    uuid="u",
    pool="default",
    epoch=5,
    term=5,
    server="s1",
    size_bytes=512,
    holders=("s1",),
    history=(("", 0), ("a", 5)),
    store_id=1,
    since_ns=1,
)
LATER = replace(BACKUP, epoch=9, history=(*BACKUP.history, ("b", 9)))
SUCCESSOR = replace(BACKUP, since_ns=2, history=(("", 0), ("c", 2)))
SERVER = PoolView(name="s1", pool="default", address="a:1", incarnation="i", store_id=2)


def settle(stored, own, spec=SPEC, owner=OWNER, server=SERVER, **state):
    """Apply the steps that change only records and metadata. Return the records, and the step that follows."""
    vm = Vm(name="web", spec=spec, owner=owner, copies=stored)
    copy = replace(ReplicaState(sizes=own.sizes, history=own.history, record=own), **state)
    disk = DiskState(exists=True, generation=3)
    for _ in range(20):
        match step := next_step(vm, disk, copy, server):
            case Note(generation):
                disk = replace(disk, generation=generation)
            case Commit(copies):
                vm, copy = replace(vm, copies=copies), replace(copy, term=copies.term)
            case SaveHistory(record):
                copy = replace(copy, history=record.history, record=record)
            case Adopt():
                copy = replace(copy, was_secondary=False, epoch=step.epoch)
            case AmendSpec(amended):
                vm = replace(vm, spec=amended)
            case Write(export):
                vm = replace(vm, export=export)
            case _:
                return vm, step
    raise AssertionError(f"the steps do not end: {step}")


@pytest.mark.parametrize(("peers_generation", "expected"), [(0, Open(3)), (3, Open(3)), (4, None)])
def test_the_roll_call_keeps_a_replaced_guest_fenced(peers_generation, expected):
    waiting = replace(BACKUP, holders=("s1", "s2"), store_id=SERVER.store_id, awaited=("s2",))
    replica = ReplicaState(sizes=BACKUP.sizes, history=BACKUP.history, record=BACKUP)
    vm, disk = (
        Vm(name="web", spec=SPEC, owner=OWNER, copies=waiting),
        DiskState(exists=True, generation=peers_generation),
    )
    answered = next_step(vm, disk, replica, replace(SERVER, name="s2")).copies
    assert (answered.awaited, settle(answered, BACKUP)[1]) == ((), expected)


@pytest.mark.parametrize("owner", [OWNER, STARTING, replace(STARTING, phase=Phase.STOPPED, host="", generation=3)])
def test_the_number_of_a_forgotten_guest_is_not_opened_for_another(owner):
    record = replace(BACKUP, store_id=SERVER.store_id, seen_generation=4)
    vm, step = settle(record, record, owner=owner)
    assert (step, vm.export.generation, vm.export.name) == (None, 5, "")
    assert settle(record, record, owner=replace(STARTING, generation=5))[1] == Open(5)


PAIRED = replace(BACKUP, replica="s2", in_sync=True, holders=("s1", "s2"), joined={"s2": 5})


@pytest.mark.parametrize("own", [PAIRED, replace(PAIRED, history=(("", 0), ("a", 6)))], ids=["equal", "newer"])
@pytest.mark.parametrize("mirror", [MirrorState.READY, MirrorState.BROKEN])
def test_a_serving_primary_does_not_continue_without_a_secondary_that_may_have_replaced_it(own, mirror):
    replica = ReplicaState(sizes=own.sizes, history=own.history, record=own, term=5, shared=True)
    replica = replace(replica, mirrors={"s2": MirrorView(5, mirror)})
    vm, disk = Vm(name="web", spec=SPEC, owner=OWNER, copies=PAIRED), DiskState(exists=True, generation=3, open=OPEN)
    waiting = next_step(vm, disk, replica, SERVER).copies
    assert waiting.awaited == ("s2",)
    step = next_step(replace(vm, copies=waiting), disk, replica, SERVER)
    assert step == (None if mirror is MirrorState.READY else StepDown(OPEN))


def test_a_serving_primary_does_not_wait_for_a_secondary_that_it_has_dropped():
    replica = ReplicaState(sizes=PAIRED.sizes, history=PAIRED.history, record=PAIRED, term=5)
    vm, disk = Vm(name="web", spec=SPEC, owner=OWNER, copies=PAIRED), DiskState(exists=True, generation=3, open=OPEN)
    assert next_step(vm, disk, replica, SERVER).copies.awaited == ()


def test_a_linked_secondary_does_not_take_over_from_a_primary_that_may_have_dropped_it():
    secondary = replace(SERVER, name="s2")
    vm, step = settle(PAIRED, PAIRED, server=secondary, incoming=frozenset({5}), epoch=5, was_secondary=True)
    assert (step, vm.copies.server, vm.copies.awaited) == (None, "s1", ("s1",))


def test_a_primary_that_cannot_note_a_published_generation_waits_and_keeps_the_proof():
    record = replace(BACKUP, store_id=SERVER.store_id, before="s2")
    replica = ReplicaState(sizes=record.sizes, history=record.history, record=record, term=record.term)
    vm = Vm(name="web", spec=SPEC, owner=OWNER, copies=record, export=Export(uuid="u", generation=3, name="x"))
    assert next_step(vm, DiskState(exists=True), replica, SERVER) == Note(3)
    assert next_step(vm, DiskState(exists=True, problem="EIO", problem_of=3), replica, SERVER) is None


def test_a_replica_that_reclaims_the_disk_reports_its_generation():
    assert settle(BACKUP, LATER)[0].copies.seen_generation == 3


def test_a_primary_that_cannot_note_a_reported_generation_says_so_and_stays_closed():
    record = replace(BACKUP, store_id=SERVER.store_id, seen_generation=4)
    replica = ReplicaState(sizes=record.sizes, history=record.history, record=record, term=record.term)
    vm, disk = Vm(name="web", spec=SPEC, owner=OWNER, copies=record), DiskState(exists=True, generation=3)
    assert next_step(vm, disk, replica, SERVER) == Note(5)
    export = next_step(vm, failing := replace(disk, problem="EIO", problem_of=3), replica, SERVER).export
    assert (export.name, export.problem) == ("", "EIO")
    assert next_step(replace(vm, export=export), failing, replica, SERVER) is None


def with_data(copies, volume_id):
    return replace(copies, volumes={"data": 512}, volume_ids={"data": volume_id})


def test_a_deletion_applies_only_to_the_volume_that_it_was_meant_for():
    spec = replace(SPEC, volumes=(Volume(name="data", deleted=True),))
    assert settle(with_data(BACKUP, "old"), with_data(LATER, "old"), spec)[1] == RemoveVolume("data")
    for stored in (BACKUP, with_data(BACKUP, "old")):
        vm, step = settle(stored, with_data(LATER, "new"), spec)
        assert (step, vm.spec.volumes) == (Open(3), (Volume(name="data", size_bytes=512),))


def test_a_volume_that_was_deleted_or_replaced_does_not_return():
    spec = replace(SPEC, volumes=(Volume(name="data", size_bytes=512),))
    assert settle(with_data(BACKUP, "old"), LATER, spec)[1] == MakeVolume("data", "", 512)
    promoted = replace(with_data(LATER, "new"), forced=True)
    assert settle(promoted, with_data(BACKUP, "old"), spec)[1] == MakeVolume("data", "", 512)


def test_a_copied_volume_becomes_blank_only_if_it_was_deleted():
    image = f"snapshot:{'0' * 16}:data"
    spec = replace(SPEC, volumes=(Volume(name="data", size_bytes=512, image=image),))
    assert settle(with_data(BACKUP, "old"), LATER, spec)[1] == MakeVolume("data", "", 512)
    reclaimed_by_peer = replace(BACKUP, recovered=("data",))
    assert settle(reclaimed_by_peer, LATER, spec)[1] == MakeVolume("data", "", 512)
    assert settle(BACKUP, LATER, spec)[1] == MakeVolume("data", image, 512)
    assert settle(with_data(BACKUP, "old"), with_data(LATER, "old"), spec)[0].spec == spec


def test_an_ejected_cd_stays_ejected():
    cd, drivers = (Volume(name=CD_PREFIX + name, image=f"snapshot:{'0' * 16}:{name}") for name in "ab")
    spec = replace(SPEC, volumes=(cd, drivers), devices=Devices(cdrom=cd.name, driver_cdrom=drivers.name))
    kept = {drivers.name: 512}
    vm, step = settle(replace(BACKUP, volumes={cd.name: 512, **kept}), replace(LATER, volumes=kept), spec)
    assert (step, vm.spec.devices) == (Open(3), Devices(driver_cdrom=drivers.name))


@pytest.mark.parametrize(("restored", "expected"), [("", Restore("7:x")), ("7:x", Open(4)), ("8:y", Open(4))])
def test_a_rollback_is_carried_out_once(restored, expected):
    spec = replace(SPEC, rollback="7:x")
    assert settle(BACKUP, replace(LATER, restored=restored), spec, STARTING)[1] == expected


def test_a_half_restored_replica_is_finished_although_the_store_has_no_request():
    assert settle(BACKUP, replace(LATER, restoring="7:x"))[1] == Restore("7:x")
    assert settle(replace(LATER, forced=True, restored="7:x"), replace(BACKUP, restoring="7:x"))[1] == Restore("7:x")


def test_the_deletion_of_a_vm_spares_its_successor_from_a_backup():
    spec, stopped = replace(SPEC, deleted=True), replace(OWNER, phase=Phase.STOPPED, host="")
    assert settle(BACKUP, LATER, spec, stopped)[1] == Remove()
    vm, step = settle(BACKUP, SUCCESSOR, spec, stopped)
    assert (step, vm.export.disk_removed) == (None, True)


def test_only_a_successor_recommends_its_adoption():
    assert f"plasma pool adopt {BACKUP.disk}" in settle(BACKUP, SUCCESSOR)[0].export.problem
    assert "adopt" not in settle(replace(BACKUP, since_ns=3), SUCCESSOR)[0].export.problem


@pytest.mark.parametrize("holders", list(combinations(("s1", "s2", "s3"), 2)))
@pytest.mark.parametrize("order", list(permutations(("s1", "s2", "s3"))))
def test_a_suspended_vm_is_deleted_without_touching_any_replica_of_its_successor(holders, order):
    stored = replace(BACKUP, replica="s2", in_sync=True, holders=("s1", "s2"))
    own = replace(SUCCESSOR, server=holders[0], replica=holders[1], in_sync=True, holders=holders)
    replica = ReplicaState(sizes={"": 512}, history=own.history, record=own)
    vm = Vm(name="web", spec=SPEC, owner=replace(OWNER, phase=Phase.STOPPED, host=""), copies=stored)
    for change in ({}, {"spec": replace(SPEC, deleted=True)}, {"spec": None, "owner": None}):
        vm = replace(vm, **change)
        for name in order * 10:
            disk, copy = DiskState(), ReplicaState()
            if name in holders:
                disk, copy = DiskState(exists=True, generation=1), replace(replica, was_secondary=name != own.server)
            match step := next_step(vm, disk, copy, replace(SERVER, name=name)):
                case Commit(copies):
                    vm = replace(vm, copies=copies)
                case Write(export):
                    vm = replace(vm, export=export)
                case _:
                    assert step is None or name not in holders
    assert (vm.export.disk_removed, vm.copies.holders) == (True, ())


def test_the_wait_for_a_peer_ends_by_command():
    shared = replace(BACKUP, replica="s2", in_sync=True, holders=("s1", "s2"))
    vm, step = settle(shared, shared)
    assert (step, vm.copies.awaited) == (None, ("s2",))
    assert settle(plan_promotion(vm.copies, ["s1"], "", is_unusable=False)[1], shared)[1] == Open(3)


@pytest.mark.parametrize(("stored_peers", "own_peers"), [((), ("s2",)), (("s2",), ()), (("s2",), ("s3",))])
def test_the_roll_call_awaits_the_peers_in_the_restored_record_and_those_that_joined_later(stored_peers, own_peers):
    def with_peers(peers, epoch):
        in_sync = {"replica": peers[0], "in_sync": True} if peers else {}
        return replace(BACKUP, epoch=epoch, holders=("s1", *peers), **in_sync)

    vm, step = settle(with_peers(stored_peers, 5), with_peers(own_peers, 8))
    assert step is None
    assert vm.copies.awaited == (*stored_peers, *own_peers)


def test_a_wait_that_began_under_the_former_store_id_continues_although_the_old_link_is_open():
    waiting = replace(BACKUP, holders=("s1", "s2"), awaited=("s2",))
    vm, _ = settle(waiting, waiting, incoming=frozenset({4}))
    assert (vm.copies.store_id, vm.copies.awaited) == (SERVER.store_id, ("s2",))
    vm, _ = settle(vm.copies, waiting, server=replace(SERVER, name="s2"))
    assert vm.copies.awaited == ()


@pytest.mark.parametrize("chosen", ["s1", "s2"])
def test_the_operator_chooses_between_diverged_replicas(chosen):
    other = replace(BACKUP, server="s2", epoch=20, history=(*BACKUP.history, ("c", 20)), store_id=2)
    online = amended(SERVER, alive={"s2": "b:1"}, linked=frozenset({"s2"}), wanted=1, may_discard=True)
    vm, step = settle(other, LATER, server=online)
    assert (step, list(vm.copies.diverged)) == (None, ["s1"])
    with pytest.raises(VmError, match="choose the server"):
        plan_promotion(vm.copies, ["s1", "s2"], "", is_unusable=False)
    vm, step = settle(plan_promotion(vm.copies, ["s1", "s2"], chosen, is_unusable=False)[1], LATER, server=online)
    assert (step, vm.copies.diverged) == (Open(3) if chosen == "s1" else Remove(), {})
    assert supersedes(vm.copies.history, other.history[-1])


@pytest.mark.parametrize("newer", [(("", 0), ("a", 9)), LATER.history])
def test_a_newer_replica_that_returns_after_a_promotion_is_kept_until_the_operator_releases_it(newer):
    lost = replace(LATER, server="s2", holders=("s1", "s2"), history=newer, store_id=2)
    back = amended(SERVER, name="s2", alive={"s1": "a:1"}, linked=frozenset({"s1"}), wanted=1, may_discard=True)
    _, promoted = plan_promotion(lost, ["s1"], "", is_unusable=False)
    assert settle(promoted, lost, server=back)[1] is None, "it returns before the promotion is accepted"
    vm, step = settle(promoted, BACKUP, was_secondary=True)
    assert step == Open(3)
    assert settle(vm.copies, BACKUP, server=back)[1] == Remove(), "a replica without newer writes is not kept"
    vm, step = settle(vm.copies, lost, server=back)
    assert (step, vm.copies.server, vm.copies.diverged) == (None, "s1", {"s2": newer})
    _, released = plan_promotion(vm.copies, ["s1", "s2"], "s1", is_unusable=False)
    assert settle(released, lost, server=back)[1] == Remove()


def test_a_primary_that_lost_power_hands_over_only_to_a_secondary_that_did_not():
    copies = replace(BACKUP, replica="s2", in_sync=True, holders=("s1", "s2"), store_id=2)
    replica = ReplicaState(sizes=copies.sizes, history=copies.history, record=copies, shared=True)
    peer = frozenset({"s2"})

    def next_primary(lost_generation=3, **changes):
        server = amended(amended(SERVER, alive={"s2": "b:1"}, linked=peer, kept_power=peer), **changes)
        disk = DiskState(exists=True, generation=3, lost_generation=lost_generation)
        step = next_step(Vm(name="web", spec=SPEC, owner=OWNER, copies=copies), disk, replica, server)
        return step and step.copies.server

    assert next_primary() == "s2"
    assert next_primary(settled=False) is None
    assert next_primary(kept_power=frozenset()) == next_primary(failing=peer) == next_primary(2) == "s1"


def test_a_diverged_replica_is_kept_after_the_history_has_forgotten_its_epochs():
    stored = replace(BACKUP, server="s2", epoch=99, history=(("", 50), ("z", 99)), diverged={"s1": LATER.history})
    assert settle(stored, LATER)[0].copies == stored


def test_an_upgraded_primary_does_not_count_its_own_epochs_as_untracked():
    old = replace(BACKUP, history=(), store_id=0, replica="s2", in_sync=True)
    vm, _ = settle(old, old, owner=replace(OWNER, phase=Phase.STOPPED, host=""), shared=True)
    assert vm.copies.epoch > old.epoch
    assert not supersedes(vm.copies.history, ("other", old.epoch + 1))


def test_the_command_in_the_status_cancels_a_rollback_that_cannot_finish():
    spec, stuck = replace(SPEC, rollback="7:x"), replace(LATER, restoring="7:x")
    vm, _ = settle(stuck, stuck, spec, STARTING, task_problem="the snapshot is damaged", task_may_retry=False)
    assert "plasma pool cancel-rollback web" in vm.export.problem
    with pytest.raises(VmError, match="up-to-date"):  # A rollback that makes progress is not cancelled.
        plan_promotion(vm.copies, ["s1"], "s1", is_unusable=False)
    _, cancelled = plan_promotion(vm.copies, ["s1"], "s1", is_unusable=False, rollback_fails=vm.export.rollback_fails)
    assert settle(cancelled, stuck, spec, STARTING)[1] == Open(4)


def test_a_newer_replica_that_is_truncated_is_kept_but_does_not_win():
    vm, _ = settle(replace(BACKUP, server="s2"), LATER, sizes={"": 1})
    assert (vm.copies.server, list(vm.copies.diverged)) == ("s2", ["s1"])


def test_a_record_that_an_earlier_release_has_rewritten_causes_no_divergence():
    rewritten = replace(LATER, server="s2", epoch=12, history=(), store_id=0)
    for stored in (rewritten, replace(rewritten, history=extended(rewritten.known_history, ("c", 12)))):
        assert settle(stored, LATER)[0].copies == stored


def test_a_takeover_saves_its_history_without_a_further_step():
    copies = replace(BACKUP, server="s2", replica="s1", in_sync=True, store_id=2)
    vm, disk = Vm(name="web", spec=SPEC, owner=OWNER, copies=copies), DiskState(exists=True, generation=3)
    copy = ReplicaState(sizes={"": 512}, epoch=5, was_secondary=True, shared=True, history=copies.history)
    vm = replace(vm, copies=next_step(vm, disk, copy, SERVER).copies)
    saved = next_step(vm, disk, copy, SERVER).record.history
    assert not supersedes(copies.history, saved[-1])
    assert next_step(
        vm, disk, replace(copy, was_secondary=False, term=6, history=saved, record=vm.copies), SERVER
    ) == Open(3)


def test_a_stopped_clone_gets_its_disk():
    clone = replace(SPEC, image=f"snapshot:{'0' * 16}", running=False)
    for spec, expected in ((clone, controller.Change), (replace(SPEC, running=False), controller.Wait)):
        step = controller.next_step(
            inventory.Vm(name="web", spec=spec), controller.HostState.NONE, 0, controller.Rules()
        )
        assert isinstance(step, expected)
    vm = Vm(name="web", spec=clone, owner=Owner(uuid="u", generation=1, phase=Phase.STOPPED))
    vm = replace(vm, copies=next_step(vm, DiskState(), ReplicaState(), SERVER).copies)
    assert next_step(vm, DiskState(generation=1), ReplicaState(), SERVER) == Make(clone.image, 0)


def test_a_long_history_is_bounded_and_still_supersedes_its_beginning():
    history = ()
    for epoch in range(1, 100):
        history = extended(history, (f"b{epoch}", epoch))
    assert len(history) == MAX_BRANCHES + 1
    assert supersedes(history, ("b1", 1))
    assert not includes(history, ("b1", 1))
    assert not supersedes(history, ("other", 90))
    assert spliced(history[:-1], history[-2:]) == history
    assert spliced(BACKUP.history, history[-2:]) == history[-2:]


def test_the_largest_metadata_fits_in_one_sector(tmp_path):
    flags = dict.fromkeys(("unopened", "copied", "shared", "failed", "partial", "tracked", "suspect"), False)
    numbers = dict.fromkeys(("generation", "epoch", "serial"), 10**9)
    marks = (("b" * 8, 10**9),) * 2
    metadata = DiskMetadata(
        vm="v" * 119, uuid="u" * 36, unflushed=("b" * 36, 10**9), marks=marks, crcs="kept", **flags, **numbers
    )
    directory = PoolDirectory(tmp_path)
    directory.write_metadata("disk", metadata)
    assert directory.read_metadata() == {"disk": metadata}
    directory.close()


@pytest.mark.parametrize("owner", [OWNER, replace(OWNER, phase=Phase.STOPPED, host="")])
def test_a_primary_with_the_writes_of_an_isolated_guest_drops_its_secondary_and_marks_the_history(owner):
    stored = replace(BACKUP, replica="s2", in_sync=True, holders=("s1", "s2"), store_id=SERVER.store_id)
    server = amended(SERVER, alive={"s2": "b:1"}, linked=frozenset({"s2"}))
    state = {"shared": True, "term": stored.term, "fresh": {"s2": stored.epoch}}
    assert settle(stored, stored, owner=owner, server=server, **state)[0].copies.synced == ("s2",)
    vm, step = settle(stored, stored, owner=owner, server=server, ahead=True, **state)
    assert (vm.copies.complete, step) == (("s1",), Share(shared=True))
    assert not includes(stored.history, vm.copies.history[-1])


@pytest.mark.parametrize(("rollback", "is_cleared"), [("", False), ("6:s", True), ("7:s", True), ("8:s", False)])
def test_only_a_finished_rollback_is_removed_from_the_spec(rollback, is_cleared):
    step = clear_finished_rollback(replace(SPEC, rollback=rollback), replace(LATER, restored="7:s"))
    assert step == (AmendSpec(SPEC) if is_cleared else None)
