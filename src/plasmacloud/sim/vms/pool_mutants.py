"""Storage servers with one deliberate bug each. `MUTANTS` pairs each with text from the violation that it causes."""

from msgspec.structs import replace

from plasmacloud.sim.vms.restored_store import without_waiting
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Attach,
    Commit,
    Condition,
    Detach,
    MirrorState,
    MirrorView,
    OpenIncoming,
    PoolView,
    Remedy,
    ReplicaState,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.steps import follow_record, next_step
from plasmacloud.vmc.storage.shared.disks import membership
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Remove, Vm


def detaches_before_it_commits(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    broken = (Detach(name) for name, mirror in replica.mirrors.items() if mirror.state is MirrorState.BROKEN)
    return next(broken, None) or next_step(vm, disk, replica, server)


def serves_before_it_closes_the_incoming_way(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    if vm.copies is not None and vm.copies.server == server.name:
        replica = replace(replica, incoming=frozenset(), was_secondary=False)
    return next_step(vm, disk, replica, server)


def takes_an_unfinished_copy(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    if vm.copies is not None and vm.copies.joining and vm.copies.server not in (server.name, *server.peers):
        vm = replace(vm, copies=membership.with_joining_in_sync(vm.copies))
    return next_step(vm, disk, replica, server)


def starts_again_without_a_commit(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    if vm.copies is not None and vm.copies.server == server.name and not replica.mirrors:
        vm = replace(vm, copies=membership.without(vm.copies, membership.secondaries(vm.copies)))
        return follow_record(vm, disk, replace(replica, shared=False), server)  # A new mark would be a commit.
    return next_step(vm, disk, replica, server)


def commits_before_the_copy_is_complete(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    return next_step(vm, disk, _mistaking(replica, MirrorState.COPYING, MirrorState.READY), server)


def opens_before_its_secondaries_are_connected(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    return next_step(vm, disk, _mistaking(replica, MirrorState.CONNECTING, MirrorState.COPYING), server)


def does_not_wait_for_a_secondary_of_the_last_term(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    step = next_step(vm, disk, replica, server)
    return replace(step, in_sync=False) if isinstance(step, Attach) else step


def does_not_note_that_it_may_be_replaced(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    if any(mirror.state is MirrorState.READY for mirror in replica.mirrors.values()):
        replica = replace(replica, shared=True)
    return next_step(vm, disk, replica, server)


def relies_on_a_copy_after_a_power_cut(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    return next_step(vm, disk, replace(replica, intact=True), server)


def trusts_a_failed_disk(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    is_hidden = replica.was_secondary and replica.condition is Condition.FAILED
    return next_step(vm, disk, replace(replica, condition=Condition.SOUND) if is_hidden else replica, server)


def stays_on_a_hung_disk(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    return next_step(vm, disk, replace(replica, ailing=False), server)


def resyncs_in_place(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    step = next_step(vm, disk, replica, server)
    return replace(step, keep_usable=False) if isinstance(step, OpenIncoming) else step


def deletes_a_replica_that_was_dropped(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    is_dropped = vm.copies is not None and server.name not in (vm.copies.server, *membership.secondaries(vm.copies))
    return next_step(vm, disk, replica, server) or (Remove() if is_dropped and disk.exists else None)


def takes_over_with_an_old_owner(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    step = next_step(vm, disk, replica, server)
    return Commit(step.copies) if isinstance(step, Commit) else step


def trusts_a_restored_record(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    return follow_record(vm, disk, replace(replica, history=()), server)


def acknowledges_before_it_saves_its_history(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    step = trusts_a_restored_record(vm, disk, replica, server)
    return step if isinstance(step, Detach) else next_step(vm, disk, replica, server)


def compares_only_epochs(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    step = next_step(vm, disk, replica, server)
    is_diverged = isinstance(step, Commit) and server.name in step.copies.diverged
    if is_diverged and vm.copies is not None and replica.history[-1][1] <= vm.copies.epoch:
        return trusts_a_restored_record(vm, disk, replica, server)
    return step


def does_not_wait_after_a_restore(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    return without_waiting(next_step)(vm, disk, replica, server)


def reconnects_under_its_guest(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    step = next_step(vm, disk, replica, server)
    return StepDown(frozenset()) if isinstance(step, StepDown) and step.reconnects else step


def opens_during_an_interruption(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    if any(peer.remedy is Remedy.WAIT for peer in server.peers.values()):
        replica = _mistaking(replica, MirrorState.BROKEN, MirrorState.COPYING)
    return next_step(vm, disk, replica, server)


def yields_to_an_unfinished_copy(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    if server.peer(server.name).well_connected is False and vm.copies is not None and vm.copies.joining:
        vm = replace(vm, copies=membership.with_joining_in_sync(vm.copies))
    return next_step(vm, disk, replica, server)


def records_a_volume_before_it_is_replicated(
    vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView
) -> Step | None:
    if replica.made and vm.copies is not None and not vm.copies.joining:
        replica = _mistaking(replica, MirrorState.COPYING, MirrorState.READY)
    return next_step(vm, disk, replica, server)


def skips_a_rollback_that_has_failed(vm: Vm, disk: DiskState, replica: ReplicaState, server: PoolView) -> Step | None:
    if replica.task_problem and vm.spec is not None:
        vm = replace(vm, spec=replace(vm.spec, rollback=""))
    return next_step(vm, disk, replica, server)


def _mistaking(replica: ReplicaState, real: MirrorState, taken_for: MirrorState) -> ReplicaState:
    mirrors = {
        name: MirrorView(it.epoch, taken_for) if it.state is real else it for name, it in replica.mirrors.items()
    }
    return replace(replica, mirrors=mirrors)


MUTANTS = [
    (detaches_before_it_commits, "without the write"),
    (serves_before_it_closes_the_incoming_way, "another server writes"),
    (takes_an_unfinished_copy, "without the write"),
    (starts_again_without_a_commit, "without the write"),
    (commits_before_the_copy_is_complete, "without the write"),
    (opens_before_its_secondaries_are_connected, "without the write"),
    (does_not_wait_for_a_secondary_of_the_last_term, "without the write"),
    (does_not_note_that_it_may_be_replaced, "without the write"),
    (relies_on_a_copy_after_a_power_cut, "without the write"),
    (trusts_a_failed_disk, "without the write"),
    (stays_on_a_hung_disk, "in trouble"),
    (resyncs_in_place, "usable replica was destroyed"),
    (deletes_a_replica_that_was_dropped, "usable replica was destroyed"),
    (takes_over_with_an_old_owner, "fenced"),
]
