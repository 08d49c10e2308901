"""Examples of host drains. `test_controller_model` checks all orders of events."""

import msgspec
from vm_cluster import Cluster

from plasmacloud.vmc.controller.drain import departures, plan_failover, planned_restarts, progress
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.records import RunState
from plasmacloud.vmc.service.evacuated_vms import evacuated_from
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.vm_state import was_powered_off


def inventory_of(cluster: Cluster) -> Inventory:
    return InventoryReader().read(cluster.store.view)


def drained(*vms: int, hosts: int = 3) -> Cluster:
    """Run VMs a, b, … of these sizes and drain h1. The controller has not seen the drain yet."""
    cluster = Cluster(hosts=hosts)
    for name, memory_mib in zip("abcdefgh", vms, strict=False):
        cluster.launch(name, memory_mib=memory_mib)
        cluster.settle()
    cluster.drain("h1")
    return cluster


def test_a_vm_of_a_drained_host_shuts_down_and_starts_elsewhere() -> None:
    cluster = drained(100)
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1"}
    assert cluster.owner("a").reason == "h1 is drained; moving to h2"
    cluster.settle()
    assert cluster.where() == {"a": "running h2"}
    move = cluster.moves("a")[-1]
    assert (move.cause, move.from_host, move.to_host, move.generation) == ("host drained", "h1", "h2", 2)
    assert (move.proof, move.closed) == ("export", (records.export_name("a", "uuid-of-a", 1),))


def test_a_vm_that_is_still_migrating_counts_as_evacuated() -> None:
    cluster = Cluster(hosts=3, alike=True)
    cluster.launch("a", memory_mib=100)
    cluster.settle()
    assert evacuated_from(inventory_of(cluster), "h1", []) == ()
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "migrating h1"}
    assert evacuated_from(inventory_of(cluster), "h1", []) == ("a",)
    assert evacuated_from(inventory_of(cluster), "h2", []) == ()


def test_a_drain_moves_vms_one_at_a_time_to_their_planned_hosts() -> None:
    cluster = drained(100, 900, 900, 200, 300)
    cluster.undrain("h1")
    planned = {name: choice.host for name, choice in departures(inventory_of(cluster), "h1").items()}
    assert len(planned) == 3
    cluster.drain("h1")
    left = []
    for _ in range(40):
        cluster.decide()
        on_the_way = [name for name, where in cluster.where().items() if not where.startswith("running")]
        assert len(on_the_way) <= 1
        left += [name for name in on_the_way if name not in left]
        cluster.work()
    assert left == [name for name, host in planned.items() if host]
    assert {name: cluster.owner(name).host for name in planned} == {vm: host or "h1" for vm, host in planned.items()}


def test_a_vm_keeps_running_on_a_drained_host_until_another_has_capacity() -> None:
    cluster = drained(900, 900, hosts=2)
    cluster.settle(after_s=60)
    assert cluster.where() == {"a": "running h1", "b": "running h2"}
    assert cluster.owner("a").generation == 1
    assert cluster.reason("a") == "h1 is drained; the VM moves when another host has capacity"
    assert departures(inventory_of(cluster), "h1")["a"].why == "h2 has 100 of 1000 MiB free, 900 are needed"
    cluster.boot("h3")
    cluster.settle()
    assert cluster.where() == {"a": "running h3", "b": "running h2"}


def test_an_undrained_host_gets_new_vms_but_none_move_back() -> None:
    cluster = drained(100, hosts=2)
    cluster.settle()
    cluster.launch("b", memory_mib=800)
    cluster.launch("c", memory_mib=800)
    cluster.settle()
    assert cluster.where() == {"a": "running h2", "b": "running h2", "c": "waiting"}
    cluster.undrain("h1")
    cluster.settle()
    assert cluster.where() == {"a": "running h2", "b": "running h2", "c": "running h1"}


def test_when_all_hosts_are_drained_a_new_vm_says_so() -> None:
    cluster = drained(hosts=1)
    cluster.launch("a")
    cluster.settle()
    assert cluster.owner("a").reason == "all live hosts are drained"


def test_target_capacity_stays_reserved_while_a_vm_shuts_down_for_a_drain() -> None:
    cluster = drained(900, hosts=2)
    cluster.decide()
    cluster.launch("thief", memory_mib=900)
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1", "thief": "waiting"}
    cluster.settle()
    assert cluster.where() == {"a": "running h2", "thief": "waiting"}


def test_when_the_chosen_host_dies_or_is_drained_meanwhile_another_one_takes_the_vm() -> None:
    for trouble in (Cluster.lose, Cluster.drain):
        cluster = drained(100)
        cluster.decide()
        assert cluster.owner("a").next_host == "h2"
        trouble(cluster, "h2")
        cluster.settle(after_s=1)
        assert cluster.where() == {"a": "running h3"}


def test_a_host_that_dies_while_it_is_drained_loses_all_its_vms_to_others() -> None:
    cluster = drained(100, 300, 300, 200)
    cluster.decide()
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h3", "d": "stopping h1"}
    cluster.lose("h1")
    cluster.settle(after_s=1)
    assert cluster.where() == {"a": "running h3", "b": "running h2", "c": "running h3", "d": "running h2"}
    assert {cluster.moves(name)[-1].cause for name in "ad"} == {"host lost"}


def test_a_drain_resumes_after_the_host_reconnects() -> None:
    cluster = drained(900, hosts=2)
    cluster.decide()
    cluster.lose("h2")
    cluster.decide()
    cluster.lose("h1")
    cluster.settle(after_s=60)
    assert cluster.where() == {"a": "stopping h1"}
    cluster.lease("h1")
    cluster.settle()
    assert cluster.where() == {"a": "waiting"}
    cluster.lease("h2")
    cluster.settle()
    assert cluster.where() == {"a": "running h2"}


def test_a_new_controller_continues_a_drain() -> None:
    cluster = drained(100)
    cluster.decide()
    cluster.new_controller()
    cluster.settle()
    assert cluster.where() == {"a": "running h2"}


def test_a_vm_can_be_stopped_while_a_drain_moves_it() -> None:
    cluster = drained(100, 900, 900, hosts=4)
    cluster.decide()
    cluster.order("a", running=False)
    cluster.settle()
    assert cluster.where()["a"] == "stopped"
    assert cluster.owner("a").next_host == ""
    cluster.order("a", running=True, starts=1)
    cluster.settle()
    assert cluster.where()["a"] == "running h4"


def test_a_vm_whose_disk_cannot_be_reached_stays() -> None:
    cluster = drained(100)
    cluster.close_pool()
    cluster.settle()
    assert cluster.where() == {"a": "running h1"}
    assert departures(inventory_of(cluster), "h1")["a"].why == "the pool 'default' is offline"


def test_a_vm_with_a_failed_disk_stays_and_reserves_no_target_capacity() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("small", memory_mib=200)
    cluster.launch("large", memory_mib=700)
    cluster.settle()
    cluster.boot("h2", memory_mib=800)
    report = cluster.vm("large").report
    assert report is not None
    cluster.put(records.REPORTS + "large", msgspec.structs.replace(report, state=RunState.BLOCKED))
    cluster.drain("h1")
    cluster.settle()
    assert cluster.where() == {"large": "running h1", "small": "running h2"}
    why = departures(inventory_of(cluster), "h1")["large"].why
    assert why == "its disk is unreachable, so the guest cannot shut down"


def test_a_corrupt_drain_record_blocks_placement_but_moves_no_vm() -> None:
    cluster = Cluster(hosts=2)
    cluster.launch("a")
    cluster.settle()
    cluster.store.put(records.DRAINS + "h1", b"?")
    cluster.launch("b")
    cluster.launch("c")
    cluster.settle()
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h2"}


def test_the_failover_plan_predicts_the_actual_failover() -> None:
    cluster = Cluster()
    for number, name in enumerate("abcdefgh"):
        cluster.launch(name, memory_mib=100 + 50 * number)
    cluster.settle()
    told = {name: choice.host for name, choice in plan_failover(inventory_of(cluster), "h2").items()}
    assert set(told.values()) == {"h1", "h3", ""}
    cluster.lose("h2")
    cluster.settle(after_s=1)
    assert {name: cluster.owner(name).host for name in told} == {name: host or "h2" for name, host in told.items()}


def test_a_single_host_has_no_target_for_a_drain_or_a_failover() -> None:
    cluster = drained(100, hosts=1)
    cluster.settle()
    assert cluster.where() == {"a": "running h1"}
    for ask in (departures, plan_failover):
        assert ask(inventory_of(cluster), "h1")["a"].why == "no other host is alive"


def test_a_guest_that_loses_power_instead_of_shutting_down_is_reported() -> None:
    for status, reports in ((records.POWER_CUT, 1), ("powered off", 0)):
        cluster = drained(100)
        cluster.decide()
        before = inventory_of(cluster)
        cluster.guest_ends("a", status, clean=True)
        cluster.decide()
        assert sum("did not shut down" in it.what for it in events_between(before, inventory_of(cluster))) == reports
        cluster.settle()
        after = inventory_of(cluster)
        assert sum("did not shut down" in it.what for it in events_between(before, after)) == reports
        assert len(progress(after, "h1", ["a"]).powered_off) == was_powered_off(after.vms["a"]) == reports


def test_a_drain_prefers_a_compatible_host_and_names_every_restart() -> None:
    for qemu, target, restarts in (("h1", "h3", []), ("another", "h2", ["a"])):
        cluster = drained(100)
        cluster.put(records.HOSTS + "h3", msgspec.structs.replace(inventory_of(cluster).hosts["h3"].record, qemu=qemu))
        assert planned_restarts(inventory_of(cluster), departures(inventory_of(cluster), "h1")) == restarts
        cluster.settle()
        result = progress(inventory_of(cluster), "h1", ["a"])
        assert (result.moved, list(result.restarted)) == ({"a": target}, restarts)


def test_a_slow_restart_on_another_host_does_not_hold_up_a_drain() -> None:
    cluster = drained(100, 100)
    cluster.undrain("h1")
    cluster.order("b", restarts=1)
    cluster.decide()
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1", "b": "stopping h2"}


def all_on_h1(*sizes: int, alike: bool) -> Cluster:
    """VMs of these sizes run on h1, and h2 is empty."""
    cluster = Cluster(hosts=2, alike=alike)
    cluster.drain("h2")
    for name, memory_mib in zip("abc", sizes, strict=False):
        cluster.launch(name, memory_mib=memory_mib)
    cluster.settle()
    cluster.undrain("h2")
    return cluster


def runs_with_qemu(cluster: Cluster, vm: str, version: str) -> None:
    cluster.put(records.REPORTS + vm, msgspec.structs.replace(inventory_of(cluster).vms[vm].report, qemu=version))


def test_a_slow_restart_on_a_drained_host_keeps_its_capacity_and_holds_up_nothing() -> None:
    cluster = all_on_h1(200, 300, 100, alike=True)
    small = msgspec.structs.replace(inventory_of(cluster).hosts["h2"].record, memory_mib=350)
    cluster.put(records.HOSTS + "h2", small)
    cluster.order("a", restarts=1)
    cluster.decide()
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1", "b": "running h1", "c": "migrating h1"}
    cluster.settle()
    assert cluster.where() == {"a": "running h2", "b": "running h1", "c": "running h2"}


def test_a_slow_shutdown_for_a_drain_holds_up_other_shutdowns_but_no_migration() -> None:
    cluster = all_on_h1(300, 200, 100, alike=False)
    runs_with_qemu(cluster, "c", inventory_of(cluster).hosts["h2"].record.qemu)  # h1 was upgraded after c had started.
    cluster.drain("h1")
    cluster.decide()
    cluster.decide()
    assert cluster.where() == {"a": "stopping h1", "b": "running h1", "c": "migrating h1"}


def test_a_vm_that_requires_live_migration_stays_and_the_others_leave() -> None:
    cluster = all_on_h1(200, 100, alike=False)
    cluster.order("a", require_live_migration=True)
    assert planned_restarts(inventory_of(cluster), departures(inventory_of(cluster), "h1")) == ["b"]
    cluster.drain("h1")
    cluster.settle()
    assert cluster.where() == {"a": "running h1", "b": "running h2"}
    assert "requires live migration, but h2 emulates" in progress(inventory_of(cluster), "h1", "ab").staying["a"]
    assert plan_failover(inventory_of(cluster), "h1")["a"].host == "h2"


def test_a_new_drain_retries_a_vm_that_requires_live_migration() -> None:
    cluster = all_on_h1(100, alike=True)
    cluster.order("a", require_live_migration=True)
    cluster.drain("h1")
    failed = msgspec.structs.replace(cluster.owner("a"), drain_attempts=3, drain_targets=("h2",) * 3)
    cluster.put(records.OWNERS + "a", failed)
    cluster.settle()
    assert cluster.where() == {"a": "running h1"}
    cluster.undrain("h1")
    cluster.settle()
    cluster.drain("h1")
    cluster.decide()
    assert cluster.where() == {"a": "migrating h1"}
