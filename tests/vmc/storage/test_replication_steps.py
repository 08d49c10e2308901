"""A storage server's replication decisions, in the cases that the model search does not cover."""

import msgspec

from plasmacloud.vmc.model.records import Copies, Export, Owner, Phase, VmSpec
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Commit,
    MirrorState,
    MirrorView,
    PoolView,
    ReplicaState,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Make, Remove, Vm

SPEC = VmSpec(name="web", uuid="u", image="ticker")
OWNER = Owner(uuid="u", generation=3, phase=Phase.RUNNING, host="h1")
COPIES = Copies(
    vm="web", uuid="u", pool="default", epoch=5, server="s1", replica="s2", in_sync=True, holders=("s1", "s2")
)
DISK = DiskState(exists=True, generation=3)
ME, OTHER = "s2", "s1"


def step(
    copies: Copies | None, copy: ReplicaState, *, vm: Vm | None = None, disk: DiskState = DISK, **view: object
) -> Step:
    server = PoolView(**{"name": ME, "pool": "default", "address": "b:1", **view})  # type: ignore[arg-type]
    found = next_step(
        msgspec.structs.replace(vm or Vm(name="web", spec=SPEC, owner=OWNER), copies=copies), disk, copy, server
    )
    assert found is not None
    return found


def nothing(copies: Copies | None, copy: ReplicaState, *, disk: DiskState = DISK, **view: object) -> bool:
    server = PoolView(**{"name": ME, "pool": "default", "address": "b:1", **view})  # type: ignore[arg-type]
    vm = Vm(name="web", spec=SPEC, owner=OWNER, copies=copies)
    return next_step(vm, disk, copy, server) is None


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
    taken = step(msgspec.structs.replace(COPIES, durable=True), rebooted)
    assert (taken.copies.server, taken.takes_over) == (ME, True)
    assert step(taken.copies, rebooted) == Adopt(frozenset(), 6, lost_generation=3)
    assert step(taken.copies, ReplicaState(epoch=5, was_secondary=True)) == Adopt(frozenset(), 6)
    not_started = Vm(name="web", spec=SPEC, owner=msgspec.structs.replace(OWNER, phase=Phase.FENCING))
    assert step(taken.copies, rebooted, vm=not_started) == Adopt(frozenset(), 6)


def test_the_last_primary_reclaims_its_disk_after_a_store_restore():
    again = step(COPIES, ReplicaState(epoch=8))
    assert isinstance(again, Commit)
    assert (again.copies.server, again.copies.epoch) == (ME, 9)
    assert nothing(msgspec.structs.replace(COPIES, server=ME, epoch=4), ReplicaState(epoch=8, was_secondary=True)), (
        "it had not"
    )


def test_a_primary_that_lost_its_file_hands_over_to_the_secondary():
    gone = step(msgspec.structs.replace(COPIES, server=ME, replica=OTHER), ReplicaState(), disk=DiskState())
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
    assert next_step(vm, DiskState(), ReplicaState(), PoolView(name=ME, pool="default", address="b:1")) is None
    first = step(None, ReplicaState(), vm=vm, address="a:1")
    assert isinstance(first, Commit)


def test_a_vm_whose_server_is_gone_can_be_deleted():
    stopped = msgspec.structs.replace(OWNER, host="", phase=Phase.STOPPED)
    vm = Vm(name="web", spec=msgspec.structs.replace(SPEC, deleted=True), owner=stopped)
    alone = msgspec.structs.replace(COPIES, in_sync=False, replica="", holders=(OTHER,))
    deleted = step(alone, ReplicaState(), vm=vm, disk=DiskState())
    assert isinstance(deleted, Commit)
    assert (deleted.copies.server, deleted.copies.deleted, deleted.copies.holders) == (ME, True, (OTHER,))


def test_the_record_of_a_disk_without_any_file_is_deleted_with_its_vm():
    stopped = msgspec.structs.replace(OWNER, host="", phase=Phase.STOPPED)
    vm = Vm(name="web", spec=msgspec.structs.replace(SPEC, deleted=True), owner=stopped)
    claimed = msgspec.structs.replace(COPIES, server=ME, in_sync=False, replica="", holders=(ME,))
    deleted = step(claimed, ReplicaState(), vm=vm, disk=DiskState())
    assert isinstance(deleted, Commit)
    assert deleted.copies.deleted
    assert step(deleted.copies, ReplicaState(), vm=vm, disk=DiskState()).export.disk_removed
    assert step(deleted.copies, ReplicaState(), vm=Vm(name="web"), disk=DiskState()).copies.holders == ()


def test_a_primary_that_lost_its_file_does_not_recreate_the_disk():
    new = msgspec.structs.replace(COPIES, server=ME, replica="", in_sync=False)
    gone = DiskState(generation=3)
    assert isinstance(step(new, ReplicaState(), disk=gone), Make)
    existed = msgspec.structs.replace(new, size_bytes=4096)
    reported = step(existed, ReplicaState(), disk=gone).export
    assert (reported.generation, reported.name, "is missing on s2" in reported.problem) == (0, "", True)
    assert step(existed, ReplicaState(shared=True), disk=gone).copies.size_bytes == 4096


def as_primary(**state):
    """Return the record and the state of a primary with one in-sync secondary, whose mirror is in this state."""
    copies = msgspec.structs.replace(COPIES, server=ME, replica=OTHER, term=5, size_bytes=512)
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
    assert step(term, msgspec.structs.replace(restarted, term=term.term)).copies.complete == (ME,), "the wait ends"


def test_a_primary_that_has_begun_its_term_does_not_wait_for_a_failed_secondary():
    assert step(*as_primary(mirror=MirrorState.BROKEN), starting=True).copies.complete == (ME,)


def test_a_primary_in_trouble_hands_over_only_to_a_healthy_secondary_unless_it_has_lost_data():
    peer = {"alive": {OTHER: "a:1"}, "linked": frozenset({OTHER})}
    assert step(*as_primary(ailing=True), **peer).copies.server == OTHER
    assert step(*as_primary(), **peer, failing=frozenset({ME})).copies.server == OTHER
    assert not isinstance(step(*as_primary(ailing=True), **peer, failing=frozenset({OTHER})), Commit)
    assert step(*as_primary(ailing=True, mirror=MirrorState.BROKEN), **peer).copies.complete == (ME,)
    assert step(*as_primary(failed=True, mirror=MirrorState.BROKEN)).copies.complete == (OTHER,)


def test_a_secondary_on_a_failing_disk_leaves_only_a_healthy_primary():
    copy, peer = ReplicaState(epoch=5, was_secondary=True), {"alive": {OTHER: "a:1"}, "linked": frozenset({OTHER})}
    assert step(COPIES, copy, **peer, failing=frozenset({ME})).copies.complete == (OTHER,)
    assert nothing(COPIES, copy, **peer, failing=frozenset({ME, OTHER}))
    assert step(COPIES, copy, failing=frozenset({ME})).copies.server == ME


def test_no_primary_is_replaced_while_the_cluster_shuts_down_or_starts():
    assert nothing(COPIES, ReplicaState(epoch=5, was_secondary=True), holds=True)


def test_a_surplus_replica_is_deleted_only_while_all_others_are_reachable():
    copies = msgspec.structs.replace(COPIES, replica="s3", holders=("s1", "s2", "s3"))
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
    disk = msgspec.structs.replace(DISK, open=frozenset({3}))
    return next_step(vm, disk, copy, PoolView(name=ME, pool="default", address="b:1", **view))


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
    alone = msgspec.structs.replace(as_primary()[0], replica="", in_sync=False)
    copy, returned = ReplicaState(sizes={"": 512}, term=5), {"order": (ME, "s3", OTHER), "outdated": {OTHER}}
    assert serving(alone, copy, order=(ME, "s3"), expected={OTHER}) is None
    assert serving(alone, copy, **returned).copies.joining == OTHER
    rebuilding = serving(alone, copy, order=(ME, "s3")).copies
    copy = msgspec.structs.replace(copy, mirrors={"s3": MirrorView(rebuilding.epoch, MirrorState.COPYING)})
    assert serving(rebuilding, copy, order=returned["order"]) is None
    assert serving(rebuilding, copy, **returned, copying=True).copies.joining == OTHER
