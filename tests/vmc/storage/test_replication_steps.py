"""A storage server's replication decisions, in the cases that the model search does not cover."""

import pytest
from msgspec.structs import replace
from pool_views import amended

from plasmacloud.vmc.model.records import Owner, Phase, VmSpec, Volume
from plasmacloud.vmc.model.site_roles import JOURNAL, Role, SiteLink
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    CloseIncoming,
    Commit,
    Condition,
    DeriveChecksums,
    MirrorState,
    MirrorView,
    PoolView,
    ReplicaState,
    SaveHistory,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Make, Note, Open, Remove, Vm
from plasmacloud.vmc.storage.shared.disks.volume_changes import Restore

SPEC = VmSpec(name="web", uuid="u", image="ticker")
OWNER = Owner(uuid="u", generation=3, phase=Phase.RUNNING, host="h1")
COPIES = Copies(
    vm="web", uuid="u", pool="default", epoch=5, server="s1", replica="s2", in_sync=True, holders=("s1", "s2")
)
DISK = DiskState(exists=True, generation=3)
ME, OTHER = "s2", "s1"


def after_history(vm, disk, replica, server):
    """Execute the steps that only commit or save a mark in the history, and return the next one."""
    for _ in range(3):
        match chosen := next_step(vm, disk, replica, server):
            case SaveHistory(record):
                replica = replace(replica, history=record.history, record=record)
            case Commit(new) if vm.copies and replace(vm.copies, history=new.history, store_id=new.store_id) == new:
                vm = replace(vm, copies=new)
            case _:
                break
    return chosen


def step(
    copies: Copies | None, copy: ReplicaState, *, vm: Vm | None = None, disk: DiskState = DISK, **view: object
) -> Step:
    server = amended(PoolView(name=ME, pool="default", address="b:1"), **view)
    found = after_history(replace(vm or Vm(name="web", spec=SPEC, owner=OWNER), copies=copies), disk, copy, server)
    assert found is not None
    return found


def nothing(copies: Copies | None, copy: ReplicaState, *, disk: DiskState = DISK, **view: object) -> bool:
    server = amended(PoolView(name=ME, pool="default", address="b:1"), **view)
    vm = Vm(name="web", spec=SPEC, owner=OWNER, copies=copies)
    return after_history(vm, disk, copy, server) is None


def test_servers_that_start_together_wait_for_each_other():
    complete = ReplicaState(epoch=5, was_secondary=True)
    assert nothing(COPIES, complete, settled=False)
    assert nothing(COPIES, complete, alive={OTHER: "a:1"})
    taken = step(COPIES, complete)
    assert isinstance(taken, Commit)
    assert (taken.copies.server, taken.copies.epoch, taken.copies.before, taken.takes_over) == (ME, 6, OTHER, True)


def test_a_secondary_that_lost_power_takes_over_if_flushes_reached_it_and_has_the_guest_restarted():
    rebooted = ReplicaState(epoch=5, was_secondary=True, intact=False)
    assert nothing(COPIES, rebooted), "its primary was of release 0.2.0"
    taken = step(replace(COPIES, durable=True), rebooted)
    assert (taken.copies.server, taken.takes_over) == (ME, True)
    assert step(taken.copies, rebooted) == Adopt(frozenset(), 6, lost_generation=3, record=taken.copies)
    assert step(taken.copies, ReplicaState(epoch=5, was_secondary=True)) == Adopt(frozenset(), 6, record=taken.copies)
    not_started = Vm(name="web", spec=SPEC, owner=replace(OWNER, phase=Phase.FENCING))
    assert step(taken.copies, rebooted, vm=not_started) == Adopt(frozenset(), 6, record=taken.copies)


def test_the_last_primary_reclaims_its_disk_after_a_store_restore():
    again = step(COPIES, ReplicaState(epoch=8))
    assert isinstance(again, Commit)
    assert (again.copies.server, again.copies.epoch) == (ME, 9)
    replaced = step(replace(COPIES, server=ME, epoch=4), ReplicaState(epoch=8, was_secondary=True))
    assert "may be outdated" in replaced.export.problem


def test_a_primary_that_lost_its_file_hands_over_to_the_secondary():
    gone = step(replace(COPIES, server=ME, replica=OTHER), ReplicaState(), disk=DiskState())
    assert isinstance(gone, Commit)
    assert (gone.copies.server, gone.copies.in_sync) == (OTHER, False)


def test_a_replaced_primary_closes_its_exports():
    assert step(COPIES, ReplicaState(), disk=DiskState(exists=True, generation=3, open=frozenset({3}))) == StepDown(
        frozenset({3})
    )


def test_a_disk_that_another_server_has_is_not_recreated():
    """This also holds if the other server runs a release that keeps no replica record."""
    told = Export(uuid="u", generation=3, name="web-u.g3", address="a:1")
    vm = Vm(name="web", spec=SPEC, owner=OWNER, export=told)
    assert after_history(vm, DiskState(), ReplicaState(), PoolView(name=ME, pool="default", address="b:1")) is None
    first = step(None, ReplicaState(), vm=vm, address="a:1")
    assert isinstance(first, Commit)


def test_a_vm_whose_server_is_gone_can_be_deleted():
    stopped = replace(OWNER, host="", phase=Phase.STOPPED)
    vm = Vm(name="web", spec=replace(SPEC, deleted=True), owner=stopped)
    alone = replace(COPIES, in_sync=False, replica="", holders=(OTHER,))
    deleted = step(alone, ReplicaState(), vm=vm, disk=DiskState())
    assert isinstance(deleted, Commit)
    assert (deleted.copies.server, deleted.copies.deleted, deleted.copies.holders) == (ME, True, (OTHER,))


def test_the_record_of_a_disk_without_any_file_is_deleted_with_its_vm():
    stopped = replace(OWNER, host="", phase=Phase.STOPPED)
    vm = Vm(name="web", spec=replace(SPEC, deleted=True), owner=stopped)
    claimed = replace(COPIES, server=ME, in_sync=False, replica="", holders=(ME,))
    deleted = step(claimed, ReplicaState(), vm=vm, disk=DiskState())
    assert isinstance(deleted, Commit)
    assert deleted.copies.deleted
    assert step(deleted.copies, ReplicaState(), vm=vm, disk=DiskState()).export.disk_removed
    assert step(deleted.copies, ReplicaState(), vm=Vm(name="web"), disk=DiskState()).copies.holders == ()


def test_a_primary_that_lost_its_file_does_not_recreate_the_disk():
    new = replace(COPIES, server=ME, replica="", in_sync=False)
    gone = DiskState(generation=3)
    assert isinstance(step(new, ReplicaState(), disk=gone), Make)
    existed = replace(new, size_bytes=4096)
    reported = step(existed, ReplicaState(), disk=gone).export
    assert (reported.generation, reported.name, "is missing on s2" in reported.problem) == (0, "", True)
    assert step(existed, ReplicaState(shared=True), disk=gone).copies.size_bytes == 4096


def as_primary(**state):
    """Return the record and the state of a primary with one in-sync secondary, whose mirror is in this state."""
    copies = replace(COPIES, server=ME, replica=OTHER, term=5, size_bytes=512)
    mirrors = {OTHER: MirrorView(5, state.pop("mirror", MirrorState.READY))}
    return copies, ReplicaState(sizes={"": 512}, term=5, shared=True, mirrors=mirrors, **state)


def test_a_restarted_primary_waits_for_secondaries_that_start_with_it():
    copies, _ = as_primary()
    restarted = ReplicaState(sizes={"": 512}, shared=True)
    stale_lease = {"alive": {OTHER: "a:1"}}
    assert nothing(copies, restarted, starting=True)
    assert nothing(copies, restarted, starting=True, **stale_lease)
    term = step(copies, restarted, starting=True, **stale_lease, linked=frozenset({OTHER})).copies
    assert term.term > copies.term
    assert term.complete == (ME, OTHER)

    term = step(copies, restarted, settled=False).copies  # A lease that flaps does not prolong the wait.
    assert step(term, replace(restarted, term=term.term)).copies.complete == (ME,), "the wait ends"


def test_a_primary_that_has_begun_its_term_does_not_wait_for_a_failed_secondary():
    assert step(*as_primary(mirror=MirrorState.BROKEN), starting=True).copies.complete == (ME,)


def test_a_primary_in_trouble_hands_over_only_to_a_healthy_secondary_unless_it_has_lost_data():
    peer = {"alive": {OTHER: "a:1"}, "linked": frozenset({OTHER})}
    assert step(*as_primary(ailing=True), **peer).copies.server == OTHER
    assert step(*as_primary(), **peer, failing=frozenset({ME})).copies.server == OTHER
    assert not isinstance(step(*as_primary(ailing=True), **peer, failing=frozenset({OTHER})), Commit)
    assert step(*as_primary(ailing=True, mirror=MirrorState.BROKEN), **peer).copies.complete == (ME,)
    assert step(*as_primary(condition=Condition.FAILED, mirror=MirrorState.BROKEN)).copies.complete == (OTHER,)


def test_a_secondary_on_a_failing_disk_leaves_only_a_healthy_primary():
    copy, peer = ReplicaState(epoch=5, was_secondary=True), {"alive": {OTHER: "a:1"}, "linked": frozenset({OTHER})}
    assert step(COPIES, copy, **peer, failing=frozenset({ME})).copies.complete == (OTHER,)
    assert nothing(COPIES, copy, **peer, failing=frozenset({ME, OTHER}))
    assert step(COPIES, copy, failing=frozenset({ME})).copies.server == ME


def test_no_primary_is_replaced_while_the_cluster_shuts_down_or_starts():
    assert nothing(COPIES, ReplicaState(epoch=5, was_secondary=True), holds=True)


def test_a_surplus_replica_is_deleted_only_while_all_others_are_reachable():
    copies = replace(COPIES, replica="s3", holders=("s1", "s2", "s3"))
    old, both = ReplicaState(epoch=3, was_secondary=True), frozenset({"s1", "s3"})
    assert step(copies, old, linked=both, may_discard=True) == Remove()
    assert nothing(copies, old, linked=both)
    assert nothing(copies, old, linked=frozenset({"s1"}), may_discard=True)
    assert nothing(copies, old, linked=both, may_discard=True, wanted=3)
    assert nothing(copies, ReplicaState(epoch=9, was_secondary=True), linked=both, may_discard=True), "a restored store"


def serving(copies, copy, **view):
    """Return the next step of a primary whose disk is exported, and which reaches s1 and s3 unless told otherwise."""
    export = Export(uuid="u", generation=3, name="web-u.g3", address="b:1", volumes={"": 512})
    view = {"alive": {OTHER: "a:1", "s3": "c:1"}, "linked": frozenset({OTHER, "s3"}), **view}
    vm = Vm(name="web", spec=SPEC, owner=OWNER, export=export, copies=copies)
    disk = replace(DISK, open=frozenset({3}))
    return after_history(vm, disk, copy, amended(PoolView(name=ME, pool="default", address="b:1"), **view))


@pytest.mark.parametrize("resync", [None, MirrorState.READY], ids=["before a resync", "after a resync"])
@pytest.mark.parametrize(("generation", "exports"), [(3, {3}), (3, set()), (4, {3})], ids=["open", "closed", "moving"])
def test_a_sole_primary_gains_no_secondary_until_it_has_fenced_a_generation_that_lost_writes(
    resync, generation, exports
):
    copies = replace(COPIES, server=ME, replica=OTHER if resync else "", in_sync=False, term=5, size_bytes=512)
    mirrors = {OTHER: MirrorView(5, resync)} if resync else {}
    failed = ReplicaState(sizes={"": 512}, term=5, shared=True, mirrors=mirrors, condition=Condition.FAILED)
    view = amended(PoolView(name=ME, pool="default", address="b:1"), alive={OTHER: "a:1"}, linked=frozenset({OTHER}))
    view = replace(view, order=(ME, OTHER), wanted=2)

    def after_report(disk):
        vm = Vm(name="web", spec=SPEC, owner=replace(OWNER, generation=generation), copies=copies)
        return after_history(replace(vm, export=after_history(vm, disk, failed, view).export), disk, failed, view)

    lost = replace(DISK, open=frozenset(exports), lost_generation=3)
    unwritable = replace(lost, problem="the pool's disk: Input/output error", problem_of=generation)
    assert after_report(unwritable) is None
    vm = Vm(name="web", spec=SPEC, owner=replace(OWNER, generation=generation), copies=copies)
    assert after_history(vm, lost, failed, view) == Note(4), "the fence is retried"
    fenced = replace(unwritable, generation=4, open=frozenset())
    assert after_report(fenced).copies.replica == OTHER, "a problem alone does not keep the data on a failing drive"


def test_a_primary_waits_out_an_interruption_and_then_reconnects():
    broken = as_primary(mirror=MirrorState.BROKEN)
    assert serving(*broken, interrupted={OTHER}) is None
    assert serving(*broken, reconnectable={OTHER}) == StepDown(frozenset({3}), reconnects=True)
    assert step(broken[0], ReplicaState(sizes={"": 512}, shared=True)).copies.complete == (ME, OTHER)
    assert serving(*broken).copies.complete == (ME,)


def test_an_excused_primary_is_not_replaced():
    assert nothing(COPIES, ReplicaState(epoch=5, was_secondary=True), excused={OTHER})


def test_a_poorly_connected_primary_hands_over_only_to_a_well_connected_secondary():
    broken, cut_off = as_primary(mirror=MirrorState.BROKEN), {"linked": frozenset(), "poorly_connected": {ME}}
    assert serving(*broken, **cut_off, well_connected={OTHER}).copies.complete == (OTHER,)
    assert serving(*broken, **cut_off, well_connected={"s3"}).copies.complete == (ME,)


def test_the_primary_role_goes_to_the_replica_that_the_host_reaches_and_does_not_move_back():
    assert serving(*as_primary(), host_reaches={ME: False, OTHER: True}).copies.server == OTHER
    assert serving(*as_primary(), host_reaches={ME: False, OTHER: False}) is None
    move = {"order": (OTHER, ME), "may_move": True}
    assert serving(*as_primary(), **move).copies.server == OTHER
    assert serving(*as_primary(), **move, host_reaches={OTHER: False}) is None
    assert serving(*as_primary(), **move, poorly_connected={OTHER}) is None


def test_an_outdated_replica_is_awaited_and_overtakes_a_full_copy():
    alone = replace(as_primary()[0], replica="", in_sync=False)
    copy, returned = ReplicaState(sizes={"": 512}, term=5), {"order": (ME, "s3", OTHER), "outdated": {OTHER}}
    assert serving(alone, copy, order=(ME, "s3"), expected={OTHER}) is None
    assert serving(alone, copy, **returned).copies.joining == OTHER
    rebuilding = serving(alone, copy, order=(ME, "s3")).copies
    copy = replace(copy, mirrors={"s3": MirrorView(rebuilding.epoch, MirrorState.COPYING)})
    assert serving(rebuilding, copy, order=returned["order"]) is None
    assert serving(rebuilding, copy, **returned, copying=True).copies.joining == OTHER


def before_start(copies, copy, **spec):
    """Return the step of a primary whose next guest waits for its export."""
    vm = Vm(name="web", spec=replace(SPEC, **spec), owner=replace(OWNER, phase=Phase.FENCING))
    return step(copies, copy, vm=vm, alive={OTHER: "a:1"}, store_id=1)


@pytest.mark.parametrize("sizes", [{"": 1024}, {"": 512, "data": 512}], ids=["grown", "added"])
def test_a_volume_is_recorded_only_once_every_current_secondary_has_it(sizes):
    for mirror in (MirrorState.COPYING, MirrorState.READY):
        copies, copy = as_primary(mirror=mirror, made=frozenset(sizes.keys() - {""}))
        assert isinstance(serving(copies, replace(copy, sizes=sizes)), Commit) == (mirror is MirrorState.READY)


def test_a_rollback_is_recorded_before_it_begins_and_never_runs_under_a_guest():
    copies, copy = as_primary()
    begun = before_start(copies, copy, rollback="7:x").copies
    assert (begun.restoring, before_start(begun, copy)) == ("7:x", Restore("7:x"))
    assert before_start(begun, replace(copy, restored="6:w")) == Restore("7:x")
    assert serving(begun, copy, store_id=1) is None
    assert step(copies, copy, vm=Vm(name="web", spec=replace(SPEC, rollback="7:x"), owner=OWNER)) == Open(3)


@pytest.mark.parametrize(
    ("state", "spec"),
    [
        ({"task": "rolling back"}, {}),
        ({"task_may_retry": False}, {"rollback": "7:x"}),
        ({"task_may_retry": False, "sizes": {"": 512, JOURNAL: 512}}, {}),
        ({}, {"site": SiteLink(role=Role.FENCED, store_id="1")}),
        ({}, {"site": SiteLink(role=Role.PRIMARY, store_id="2")}),
    ],
    ids=["task", "failed rollback", "journal", "fenced at this site", "restored store"],
)
def test_a_new_guest_gets_no_export_of_an_unfinished_or_unconfirmed_disk(state, spec):
    copies, copy = as_primary()
    assert before_start(copies, copy) == Open(3)
    assert before_start(copies, replace(copy, **state), **spec).export.generation == 0


def test_a_volume_is_deleted_only_on_request_of_its_own_vm():
    copies, copy = as_primary()
    disk = replace(copies, volumes={"data": 512}), replace(copy, sizes={"": 512, "data": 512})
    deleted = (Volume(name="data", deleted=True),)
    assert before_start(*disk, volumes=deleted).copies.volumes == {}
    assert before_start(*disk) == before_start(*disk, volumes=deleted, uuid="other") == Open(3)


@pytest.mark.parametrize(
    "fault",
    [
        *({"condition": each} for each in Condition if each >= Condition.FAILED),
        {"epoch": 4},
        {"was_secondary": False},
        {"sizes": {"": 1, "data": 512}},
        {"sizes": {"": 512, "data": 1}},
        {"sizes": {"": 512}},
    ],
    ids=str,
)
def test_a_secondary_that_may_lack_data_leaves_instead_of_taking_over(fault):
    copies = replace(COPIES, size_bytes=512, volumes={"data": 512})
    copy = ReplicaState(epoch=5, was_secondary=True, sizes={"": 512, "data": 512})
    assert step(copies, copy).copies.complete == (ME,)
    assert step(copies, replace(copy, **fault)).copies.complete == (OTHER,)


def test_a_primary_without_checksums_yields_to_a_secondary_that_responds_and_else_derives_them():
    copies, lost = as_primary(condition=Condition.UNVERIFIED)
    assert serving(copies, lost).copies.complete == (OTHER,)
    assert serving(*as_primary(condition=Condition.UNVERIFIED, mirror=MirrorState.BROKEN)).copies.complete == (OTHER,)
    assert serving(copies, lost, linked=frozenset(), unprobed={OTHER}) is None
    assert serving(copies, replace(lost, ahead=True)).copies.complete == (ME,)
    alone = serving(copies, lost, linked=frozenset()).copies
    assert alone.complete == (ME,)
    for condition in (Condition.UNVERIFIED, Condition.FAILED_UNVERIFIED):
        last = replace(lost, mirrors={}, condition=condition)
        assert serving(alone, last, order=(ME, "s3")) == DeriveChecksums()
        assert serving(alone, replace(last, pausing=True), order=(ME, "s3")).copies.joining == "s3"


def test_a_primary_that_is_ahead_drops_its_secondaries_only_once_its_machine_must_have_seen_the_store_return():
    copies, replica = as_primary(ahead=True, mirror=MirrorState.BROKEN)
    assert serving(copies, replica, settled=False) is None
    assert serving(copies, replica).copies.complete == (ME,)
    assert serving(copies, replace(replica, mirrors={}), settled=False).copies.complete == (ME,), "after a restart"


def test_a_primary_with_unverified_data_resyncs_a_replaced_replica_once_although_it_has_enough():
    copies, replica = as_primary()
    copies, online = replace(copies, holders=(*copies.holders, "s3")), {"order": (ME, OTHER, "s3")}
    assert serving(copies, replica, **online) is None
    assert serving(copies, replace(replica, verified_by=frozenset()), **online).copies.joining == "s3"
    assert serving(copies, replace(replica, verified_by=frozenset({"s3"})), **online) is None


def test_a_secondary_without_checksums_refuses_its_mirror_and_takes_over_if_it_is_the_last_copy():
    lost = ReplicaState(epoch=5, was_secondary=True, condition=Condition.UNVERIFIED)
    assert step(COPIES, replace(lost, incoming=frozenset({5})), alive={OTHER: "a:1"}) == CloseIncoming(frozenset({5}))
    assert nothing(replace(COPIES, term=6, epoch=6, joined={ME: 5}), lost, alive={OTHER: "a:1"})
    assert nothing(COPIES, lost, settled=False)
    assert step(COPIES, lost).copies.complete == (ME,)


def test_an_operator_cannot_promote_a_half_copied_replica():
    promoted, copy = (
        replace(COPIES, server=ME, replica="", in_sync=False, forced=True),
        ReplicaState(was_secondary=True),
    )
    assert step(promoted, copy).lost_generation == 3
    assert step(promoted, replace(copy, condition=Condition.PARTIAL)).export.data_missing


@pytest.mark.parametrize("change", [{"before": ME}, {"newcomer": "s4"}], ids=str)
def test_a_surplus_replica_is_kept_during_a_takeover_or_a_resync(change):
    copies = replace(COPIES, replica="s3", holders=("s1", "s2", "s3"), **change)
    assert nothing(copies, ReplicaState(epoch=3), linked=frozenset({"s1", "s3"}), may_discard=True)


def test_a_move_neither_overwrites_a_diverged_replica_nor_begins_before_the_comparison_has_ended():
    copies, copy = as_primary()
    assert serving(copies, copy, order=(ME, "s3"), may_move=True).copies.joining == "s3"
    assert serving(replace(copies, diverged={"s3": (("other", 4),)}), copy, order=(ME, "s3"), may_move=True) is None
    assert serving(*as_primary(mirror=MirrorState.COPYING), order=(OTHER, ME), may_move=True) is None
