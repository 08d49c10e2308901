"""Storage servers with one deliberate bug each. `MUTANTS` pairs each with text from the violation that it causes."""

import msgspec

from plasmacloud.vmc.storage.replication.steps import (
    Commit,
    Detach,
    MirrorState,
    PoolView,
    ReplicaState,
    Step,
    next_step,
)
from plasmacloud.vmc.storage.steps import DiskState, Vm


def detaches_before_it_commits(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    return Detach() if copy.mirror is MirrorState.BROKEN else next_step(vm, disk, copy, server)


def serves_before_it_closes_the_incoming_way(
    vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView
) -> Step | None:
    return next_step(vm, disk, msgspec.structs.replace(copy, incoming=frozenset(), copied=False), server)


def takes_an_unfinished_copy(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    if vm.copies is not None and vm.copies.server not in (server.name, *server.alive):
        vm = msgspec.structs.replace(vm, copies=msgspec.structs.replace(vm.copies, in_sync=True))
    return next_step(vm, disk, copy, server)


def starts_again_without_a_commit(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    if vm.copies is not None and vm.copies.server == server.name and copy.mirror is MirrorState.NONE:
        vm = msgspec.structs.replace(vm, copies=msgspec.structs.replace(vm.copies, in_sync=False))
        copy = msgspec.structs.replace(copy, shared=False)
    return next_step(vm, disk, copy, server)


def commits_before_the_copy_is_complete(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    if copy.mirror is MirrorState.COPYING:
        copy = msgspec.structs.replace(copy, mirror=MirrorState.READY)
    return next_step(vm, disk, copy, server)


def does_not_note_that_it_may_be_replaced(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    if copy.mirror is MirrorState.READY:
        copy = msgspec.structs.replace(copy, shared=True, noted_shared=True)
    return next_step(vm, disk, copy, server)


def relies_on_a_copy_after_a_power_cut(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    return next_step(vm, disk, msgspec.structs.replace(copy, intact=True), server)


def trusts_a_failed_disk(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    return next_step(vm, disk, msgspec.structs.replace(copy, failed=False), server)


def takes_over_with_an_old_owner(vm: Vm, disk: DiskState, copy: ReplicaState, server: PoolView) -> Step | None:
    step = next_step(vm, disk, copy, server)
    return Commit(step.copies) if isinstance(step, Commit) else step


MUTANTS = [
    (detaches_before_it_commits, "without the write"),
    (serves_before_it_closes_the_incoming_way, "another server writes"),
    (takes_an_unfinished_copy, "without the write"),
    (starts_again_without_a_commit, "without the write"),
    (commits_before_the_copy_is_complete, "without the write"),
    (does_not_note_that_it_may_be_replaced, "without the write"),
    (relies_on_a_copy_after_a_power_cut, "without the write"),
    (trusts_a_failed_disk, "without the write"),
    (takes_over_with_an_old_owner, "fenced"),
]
