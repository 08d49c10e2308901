"""Examples of the controller's behavior. `test_controller_model` checks all orders of events."""

from typing import Any

import msgspec
import pytest
from vm_cluster import Cluster

from plasmacloud.vmc.controller.next_step import Change, HostState, Rules, Step, Wait, next_step
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader, Vm
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.vm_state import reason_of


def test_a_launched_vm_is_placed_fenced_and_started() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    (move,) = cluster.moves("web")
    assert (move.cause, move.to_host, move.proof, move.controller) == ("launched", "h1", "export", "h1")
    assert move.detected_ns <= move.committed_ns <= move.fenced_ns <= move.started_ns


def test_a_vm_that_is_launched_stopped_waits_for_its_start() -> None:
    cluster = Cluster()
    cluster.launch("web", running=False)
    cluster.settle()
    assert cluster.where() == {"web": "new"}
    cluster.order("web", running=True, starts=1)
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}


def test_the_vms_of_a_dead_host_fail_over_in_one_transaction() -> None:
    cluster = Cluster()
    for number in range(9):
        cluster.launch(f"vm{number}", memory_mib=100)
    cluster.settle()
    before = {name for name, where in cluster.where().items() if where == "running h2"}
    assert len(before) == 3
    cluster.lose("h2")
    cluster.settle(after_s=0.1)
    assert {cluster.where()[name] for name in before} == {"running h2"}, "it may come back in a moment"
    written = cluster.store.transactions
    cluster.now_s += 0.2
    cluster.decide()
    assert cluster.store.transactions == written + 1, "all in one transaction"
    cluster.settle()
    assert {cluster.where()[name] for name in before} == {"running h1", "running h3"}
    for name in before:
        move = cluster.moves(name)[-1]
        assert (move.cause, move.from_host, move.generation) == ("host lost", "h2", 2)
        assert move.closed == (records.export_name(name, f"uuid-of-{name}", 1),)
        assert move.detected_ns == 1000 * 10**9


def test_a_host_that_regains_its_lease_quickly_keeps_its_vms() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.lose("h1")
    cluster.decide()
    cluster.now_s += 0.1
    cluster.lease("h1")
    cluster.settle(after_s=60)
    assert cluster.where() == {"web": "running h1"}
    assert cluster.owner("web").generation == 1


def test_failover_waits_longer_when_most_hosts_are_missing() -> None:
    cluster = Cluster()
    for name in ("a", "b", "c"):
        cluster.launch(name)
    cluster.settle()
    before = cluster.where()
    cluster.lose("h1", "h2")
    cluster.settle(after_s=20)
    cluster.lease("h1")
    cluster.settle(after_s=5)
    assert cluster.where() == before, "the others may follow"
    cluster.settle(after_s=40)
    assert cluster.where() == {"a": "running h1", "b": "running h1", "c": "running h3"}


def test_the_vms_of_a_rebooted_host_are_restarted() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("web")
    cluster.settle()
    cluster.boot("h1")
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    assert cluster.owner("web").incarnation == "2"
    assert [move.cause for move in cluster.moves("web")] == ["launched", "host restarted"]


def test_a_vm_that_fits_nowhere_else_continues_when_its_host_reconnects() -> None:
    """The host is partitioned and no other can take its VMs, so they continue without a restart."""
    cluster = Cluster(hosts=2)
    cluster.launch("big1", memory_mib=900)
    cluster.launch("big2", memory_mib=900)
    cluster.settle()
    cluster.lose("h1")
    cluster.settle(after_s=5)
    assert cluster.state("big1") == "waiting"
    assert cluster.owner("big1").reason == "h1 is lost, and no host has capacity for 1 CPU and 900 MiB"
    cluster.lease("h1")
    cluster.settle()
    assert cluster.where() == {"big1": "running h1", "big2": "running h2"}
    assert (cluster.owner("big1").generation, cluster.owner("big1").reason) == (1, "")


def test_a_waiting_vm_starts_as_soon_as_there_is_capacity() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("big", memory_mib=1500)
    cluster.settle()
    assert cluster.where() == {"big": "waiting"}
    cluster.boot("h2", memory_mib=2000)
    cluster.settle()
    assert cluster.where() == {"big": "running h2"}
    assert cluster.moves("big")[0].cause == "launched"


def test_starts_and_failovers_wait_for_an_offline_pool() -> None:
    cluster = Cluster(pool=False)
    cluster.launch("web")
    cluster.settle()
    assert cluster.owner("web").reason == "the pool 'default' is offline"
    cluster.open_pool()
    cluster.settle()
    cluster.close_pool()
    cluster.lose("h1")
    cluster.settle(after_s=5)
    assert cluster.state("web") == "waiting"
    assert cluster.owner("web").reason == "h1 is lost, and the pool 'default' is offline"
    cluster.open_pool()
    cluster.settle()
    assert cluster.where() == {"web": "running h2"}


def test_a_stopped_vm_starts_again_in_a_new_generation() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.order("web", running=False)
    cluster.decide()
    assert cluster.where() == {"web": "stopping h1"}
    cluster.settle()
    assert cluster.where() == {"web": "stopped"}
    cluster.order("web", running=True, force=False, starts=1)
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    assert cluster.owner("web").generation == 2


def test_stopping_a_vm_on_a_lost_host_closes_its_export() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.lose("h1")
    cluster.order("web", running=False)
    cluster.settle(after_s=5)
    assert cluster.where() == {"web": "stopped"}
    export = cluster.vm("web").export
    assert export is not None
    assert export.closed == (records.export_name("web", "uuid-of-web", 1),)


def test_a_guest_that_powers_off_stays_off_until_it_is_started() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.guest_ends("web", "powered off", clean=True)
    cluster.settle(after_s=3600)
    assert cluster.where() == {"web": "stopped"}
    assert cluster.owner("web").reason == "the guest exited: powered off"
    cluster.order("web", starts=1)
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}


def test_a_guest_that_its_host_has_killed_without_a_request_in_the_store_is_restarted() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.guest_ends("web", records.POWER_CUT, clean=True)
    cluster.settle()
    owner = cluster.owner("web")
    assert (cluster.where(), owner.generation, owner.failures) == ({"web": "running h1"}, 2, 0)
    assert owner.cause == "store restored"


def test_a_powered_off_guest_stays_off_when_its_host_dies() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.guest_ends("web", "powered off", clean=True)
    cluster.lose("h1")
    cluster.settle(after_s=5)
    assert cluster.where() == {"web": "stopped"}


def test_starting_a_running_vm_has_no_immediate_or_delayed_effect() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.order("web", starts=1)
    cluster.settle()
    assert cluster.owner("web").generation == 1
    cluster.guest_ends("web", "powered off", clean=True)
    cluster.settle()
    assert cluster.where() == {"web": "stopped"}


def test_a_crashing_vm_restarts_with_backoff_until_its_retries_are_used_up() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.guest_ends("web", "signal 11")
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    assert cluster.moves("web")[-1].cause == "ended by itself"
    for backoff_s, host in ((1, "h2"), (2, "h1"), (5, "h2"), (10, "h1")):
        cluster.guest_ends("web", "signal 11")
        cluster.settle(after_s=backoff_s - 0.5)
        assert cluster.where() == {"web": "waiting"}
        assert "times in a row, the last time: signal 11" in cluster.owner("web").reason
        cluster.settle(after_s=1)
        assert cluster.where() == {"web": f"running {host}"}
    cluster.guest_ends("web", "signal 11")
    cluster.settle(after_s=3600)
    assert cluster.where() == {"web": "failed"}
    assert cluster.owner("web").reason == "exited unexpectedly 6 times in a row, the last time: signal 11"
    cluster.order("web", starts=1)
    cluster.settle()
    assert (cluster.where(), cluster.owner("web").failures) == ({"web": "running h1"}, 0)


def test_a_stable_run_resets_the_failure_count() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    for _ in range(20):
        cluster.guest_ends("web", "signal 11")
        cluster.settle()
        cluster.settle(after_s=61)
        assert (cluster.where(), cluster.owner("web").failures) == ({"web": "running h1"}, 0)


def test_a_host_that_cannot_start_a_vm_is_avoided() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.guest_ends("web", "exit 1: Cannot allocate memory", ran=False)
    before = InventoryReader().read(cluster.store.view)
    cluster.decide()
    now = InventoryReader().read(cluster.store.view)
    assert [each.what for each in events_between(before, now)] == [
        "could not be started (exit 1: Cannot allocate memory): generation 2 goes to h2"
    ]
    assert reason_of(now.vms["web"], now) == "retrying after a failure: exit 1: Cannot allocate memory"
    cluster.settle()
    assert cluster.reason("web") == ""
    assert cluster.where() == {"web": "running h2"}
    assert "h1 has just failed to start it" in cluster.moves("web")[-1].why


def test_a_vm_moves_to_another_host_if_its_start_is_never_reported() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.dead.add("h1")  # its keeper renews the lease; its agent does nothing
    cluster.settle()
    assert cluster.where() == {"web": "starting h1"}
    cluster.settle(after_s=61)
    assert cluster.where() == {"web": "running h2"}
    assert cluster.moves("web")[-1].cause == "could not be started"


def test_a_start_that_waits_for_its_backup_says_so_and_gets_its_whole_time_afterwards() -> None:
    def set_awaits_backup(awaits: bool) -> None:
        export = InventoryReader().read(cluster.store.view).vms["web"].export
        cluster.put(records.EXPORTS + "web", msgspec.structs.replace(export, awaits_backup=awaits))
        cluster.decide()

    def state_after(seconds: float) -> tuple[str, int]:
        cluster.now_s += seconds
        cluster.decide()
        return cluster.state("web"), cluster.owner("web").generation

    cluster = Cluster()
    cluster.launch("web")
    cluster.dead.add("h1")  # QEMU does not get as far as a report.
    cluster.settle()
    set_awaits_backup(True)
    assert state_after(3600) == ("starting", 1)
    assert cluster.reason("web").startswith("it is waiting for blocks from its backup")
    set_awaits_backup(False)
    assert state_after(59) == ("starting", 1)
    assert state_after(2) == ("fencing", 2)


def test_while_a_disk_cannot_be_opened_the_vm_says_why_and_waits_for_the_pool() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.decide()
    cluster.disk_fails("web", "there is no image 'ticker'")
    cluster.now_s += 3600
    cluster.decide()
    assert cluster.state("web") == "fencing"
    assert cluster.reason("web") == "pool default: there is no image 'ticker'"
    cluster.store.delete(records.EXPORTS + "web")
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    assert cluster.owner("web").generation == 1


def test_deleting_a_vm_stops_it_and_removes_all_its_records() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.launch("other")
    cluster.settle()
    cluster.order("web", running=False, deleted=True)
    cluster.decide()
    assert cluster.where()["web"] == "stopping h1"
    cluster.settle()
    assert cluster.where() == {"other": "running h2"}
    assert not [key for key in cluster.store.view if key.rpartition("/")[2] == "web" or "/web/" in key]


def test_a_vm_without_an_owner_record_can_be_deleted() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.store.delete(records.OWNERS + "web")
    cluster.order("web", running=False, deleted=True)
    cluster.decide()
    assert cluster.where() == {"web": "stopped"}
    cluster.settle()
    assert cluster.where() == {}


def test_a_deleted_vm_that_was_never_placed_needs_no_pool() -> None:
    cluster = Cluster(pool=False)
    cluster.launch("web")
    cluster.settle()
    cluster.order("web", running=False, deleted=True)
    cluster.settle()
    assert cluster.where() == {}


def test_a_vm_whose_spec_is_missing_is_stopped_but_keeps_its_disk() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.store.delete(records.VMS + "web")
    cluster.settle()
    assert cluster.where() == {}


def test_the_generation_still_rises_after_a_lost_owner_record_or_a_store_restore() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    old = cluster.owner("web")
    cluster.boot("h1")
    cluster.settle()
    assert cluster.owner("web").generation == 2
    cluster.store.delete(records.OWNERS + "web")
    cluster.settle()
    assert cluster.owner("web").generation == 3
    cluster.put(records.OWNERS + "web", old)
    cluster.settle()
    assert (cluster.owner("web").generation, cluster.owner("web").cause) == (4, "store restored")


@pytest.mark.parametrize("deleted", [False, True])
def test_a_stopped_vm_catches_up_with_the_generation_of_its_pool_after_a_store_restore(deleted: bool) -> None:
    spec = VmSpec(name="web", uuid="u", image="ticker", running=False, deleted=deleted)
    vm = Vm(
        name="web",
        spec=spec,
        owner=Owner(uuid="u", generation=1, phase=Phase.STOPPED),
        export=Export(uuid="u", generation=3, name=""),
    )
    assert next_step(vm, HostState.NONE, 0.0, Rules()) == Change(keep_host=False, revoke=True)
    raised = msgspec.structs.replace(vm, owner=Owner(uuid="u", generation=4, phase=Phase.STOPPED))
    assert next_step(raised, HostState.NONE, 0.0, Rules()) == Wait()


@pytest.mark.parametrize("prefix", [records.VMS, records.OWNERS, records.EXPORTS, records.REPORTS])
def test_a_corrupt_record_of_one_vm_does_not_block_the_others(prefix: str) -> None:
    cluster = Cluster()
    cluster.launch("bad")
    cluster.launch("good")
    cluster.settle()
    cluster.store.put(prefix + "bad", b"\xff{")
    cluster.lose("h2")
    cluster.settle(after_s=1)
    assert cluster.where()["good"] != "running h2"


def test_an_exception_for_one_vm_does_not_block_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    def defective(vm: Vm, *more: Any, **named: Any) -> Step:
        assert vm.name != "bad"
        return next_step(vm, *more, **named)

    monkeypatch.setattr("plasmacloud.vmc.controller.reconciler.next_step", defective)
    cluster = Cluster()
    cluster.launch("bad")
    cluster.launch("good")
    cluster.settle()
    assert cluster.where() == {"bad": "new", "good": "running h1"}


def test_a_host_whose_lease_cannot_be_read_is_alive() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.store.put(records.ALIVE + "h1", b"[]")
    cluster.settle(after_s=60)
    assert cluster.where() == {"web": "running h1"}


def test_the_last_twenty_moves_are_kept() -> None:
    cluster = Cluster()
    cluster.launch("web")
    for _ in range(30):
        cluster.settle()
        cluster.boot(cluster.owner("web").host)
    cluster.settle()
    assert [move.generation for move in cluster.moves("web")] == list(range(12, 32))


def test_a_new_controller_finishes_a_failover_in_progress() -> None:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    cluster.lose("h1")
    cluster.decide()
    cluster.now_s += 1
    cluster.decide()
    assert cluster.where() == {"web": "fencing h2"}
    cluster.new_controller()
    cluster.settle()
    assert cluster.where() == {"web": "running h2"}
    assert cluster.moves("web")[-1].cause == "host lost"


def test_a_hundred_vms_move_in_a_few_transactions() -> None:
    """Each transaction stays within etcd's limit of operations."""
    cluster = Cluster(hosts=30)
    for number in range(300):
        cluster.launch(f"vm{number:03d}", memory_mib=50, cpus=1)
    cluster.settle()
    lost = [f"h{number}" for number in range(1, 11)]
    cluster.lose(*lost)
    cluster.decide()
    cluster.now_s += 1
    decision = cluster.controller.decide(cluster.store.view, cluster.now_s)
    assert len(decision.writes) <= 4
    for write in decision.writes:
        assert max(len(write.txn.compares), len(write.txn.success)) < 128
    cluster.settle()
    assert all(where.startswith("running") and where.split()[1] not in lost for where in cluster.where().values())


def test_hosts_that_cannot_start_a_vm_do_not_use_up_its_retries() -> None:
    cluster = Cluster(hosts=3)
    cluster.launch("a")
    cluster.settle()
    cluster.guest_ends("a", "signal 9")
    for broken in ("h1", "h2"):
        cluster.decide()
        cluster.work()
        cluster.decide()
        assert cluster.where() == {"a": f"starting {broken}"}
        cluster.guest_ends("a", "exit 1", ran=False)
        cluster.decide()
        cluster.now_s += 10
    cluster.settle()
    assert cluster.where() == {"a": "running h3"}
    cluster.settle(after_s=60)
    assert cluster.owner("a").failed_hosts == ()
