"""Automatic repair of the layout, and the hosts that a VM requires or prefers."""

import random

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.base.store_keys import MAINTENANCE
from plasmacloud.control.zone_records import ZONES, encode_zone
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.snapshot import SnapshotReader
from plasmacloud.sim.vms.layouts import LayoutWalk
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.controller.repair import planner, scheduler
from plasmacloud.vmc.controller.repair.scheduler import ABSENCE_S, MANUAL_REST_S, RETRY_S, STABLE_S
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY
from plasmacloud.vmc.model.host_health import HISTORIES, HostHistory
from plasmacloud.vmc.model.host_selectors import HOST_TAGS, HostTags
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, AutoRepair
from plasmacloud.vmc.service.what_if import outlook
from plasmacloud.vmc.tasks.discovery import discover


def crowded(mode=AutoRepair.FULL, *, alike=True, spread="dns", **settings) -> Cluster:
    """Return a cluster with the VMs a and b on h1, which h2 has just joined."""
    cluster = Cluster(1, alike=alike)
    if mode:
        cluster.store.put(AUTO_REPAIR_KEY, mode.record)
    for vm in "ab":
        cluster.launch(vm, memory_mib=200, spread=spread, **settings)
    cluster.settle()
    cluster.boot("h2")
    return cluster


def hosts_after(cluster: Cluster, seconds: float) -> str:
    cluster.settle(seconds)
    return " ".join(cluster.owner(vm).host for vm in "ab")


def advice(cluster: Cluster) -> list[str]:
    overview = build_overview(SnapshotReader().read(cluster.store.view, None, 0, None))
    return [f"{each.subject} {each.says}" for each in overview.advice]


def test_a_group_is_spread_by_a_live_migration_that_is_a_task_with_its_reason():
    cluster, reason = crowded(), "it shares h1 with another VM of spread group 'dns'"
    assert advice(cluster) == [f"a should move to h2: {reason}"]
    assert hosts_after(cluster, STABLE_S - 1) == "h1 h1"
    assert cluster.controller.decide(cluster.store.view, cluster.now_s).again_in_s == 1
    assert hosts_after(cluster, 1) == "h2 h1"
    assert cluster.moves("a")[-1].stopped_ns
    (task,) = discover(cluster.store.view, records.move_key("a", 2), (), 0)
    assert reason in repr(task)
    assert advice(cluster) == []


@pytest.mark.parametrize(
    ("settings", "hosts"),
    [
        ({"mode": None}, "h1 h1"),
        ({"alike": False}, "h1 h1"),
        ({"mode": AutoRepair.RULES}, "h2 h1"),
        ({"mode": AutoRepair.RULES, "spread": ""}, "h1 h1"),
        ({"spread": ""}, "h2 h1"),
        ({"spread": "", "local_disk": True}, "h1 h1"),
        ({"spread": "", "prefer_hosts": ("h2",)}, "h2 h2"),
        ({"prefer_hosts": ("h2",)}, "h2 h1"),
        ({"hosts": ("h1",)}, "h1 h1"),
    ],
)
def test_the_mode_and_the_order_of_the_goals_decide_the_layout(settings, hosts):
    assert hosts_after(crowded(**settings), STABLE_S) == hosts


@pytest.mark.parametrize("key", [MAINTENANCE, SUSPENSION_KEY, records.DRAINS + "h3"])
def test_repair_waits_for_an_upgrade_a_suspension_or_an_unfinished_drain(key):
    cluster = crowded()
    cluster.controller = Controller("h1", in_maintenance=lambda: MAINTENANCE in cluster.store.view)
    cluster.boot("h3")
    cluster.launch("pinned", hosts=("h3",))
    cluster.settle()
    cluster.store.put(key, b"{}")
    assert hosts_after(cluster, ABSENCE_S) == "h1 h1"
    cluster.store.delete(key)
    assert hosts_after(cluster, STABLE_S) == "h2 h1"


def test_repair_waits_while_a_vm_starts():
    cluster = crowded()
    cluster.launch("new")
    cluster.decide()
    cluster.now_s += STABLE_S
    cluster.decide()
    assert cluster.where() == {"a": "running h1", "b": "running h1", "new": "fencing h2"}


def test_a_host_on_probation_is_not_a_target():
    cluster = crowded()
    cluster.put(HISTORIES + "h2", HostHistory(incarnation="1", failed_over=True))
    assert hosts_after(cluster, STABLE_S) == "h1 h1"


def test_a_vm_that_a_user_has_migrated_rests_before_it_follows_its_preference():
    cluster = crowded(spread="", prefer_hosts=("h1",))
    cluster.order("a", migrations=1)
    cluster.settle()
    assert hosts_after(cluster, MANUAL_REST_S - 1) == "h2 h1"
    assert hosts_after(cluster, 1) == "h1 h1"


def test_failing_migrations_become_rare_and_restart_no_guest():
    cluster = crowded()
    for _ in range(100):
        cluster.now_s += RETRY_S[3] / 100
        cluster.decide()
        for vm in "ab":
            if (owner := cluster.owner(vm)).next_host:
                failure = records.Departure(uuid=owner.uuid, generation=owner.next_generation, host="h1", problem="no")
                cluster.put(records.DEPARTURES + vm, failure)
    assert [(cluster.owner(vm).generation, cluster.owner(vm).repair_attempts) for vm in "ab"] == [(1, 3)] * 2


@pytest.mark.parametrize("reboots", [False, True])
def test_a_host_that_has_lost_an_arriving_guest_gets_no_other_for_a_day_or_until_it_restarts(reboots):
    cluster = crowded()
    cluster.decide()
    cluster.now_s += STABLE_S
    for _ in range(2):
        cluster.decide()
        cluster.work()
    cluster.decide()
    assert cluster.where()["a"] == "starting h2"
    cluster.guest_ends("a", "cannot open its disk", ran=False)
    assert [hosts_after(cluster, seconds) for seconds in (0, ABSENCE_S, ABSENCE_S, ABSENCE_S)] == ["h1 h1"] * 4
    if reboots:
        cluster.boot("h2")
    assert hosts_after(cluster, ABSENCE_S if reboots else scheduler.AVOID_S) == "h2 h1"


def test_no_guest_is_moved_to_the_only_host_with_a_newer_qemu():
    cluster = crowded()

    def install(host: str, qemu: str) -> None:
        record = InventoryReader().read(cluster.store.view).hosts[host].record
        cluster.put(records.HOSTS + host, replace(record, accelerator="kvm", qemu=qemu))

    install("h1", "7.2")
    install("h2", "10.0")
    assert hosts_after(cluster, STABLE_S) == "h1 h1"
    install("h1", "10.0")
    assert hosts_after(cluster, STABLE_S) == "h2 h1"


def test_a_failover_interrupts_the_search_and_a_finished_search_is_not_repeated(monkeypatch):
    slices = []

    def long_search(layout, scope):
        for number in range(3):
            slices.append(number)
            yield scheduler.SLICE_WORK

    monkeypatch.setattr(scheduler, "search", long_search)
    cluster = crowded()
    cluster.decide()
    cluster.now_s += STABLE_S
    cluster.decide()
    assert slices == [0]
    cluster.lose("h1")
    assert (hosts_after(cluster, 1), slices) == ("h2 h2", [0])
    for _ in range(5):
        cluster.settle(ABSENCE_S)
    assert slices[1:4] == [0, 1, 2]
    slices.clear()
    cluster.settle(ABSENCE_S)
    assert slices == []


@pytest.mark.parametrize("selector", ["h3", "zone:east", "tag:licensed"])
def test_a_required_host_is_never_given_up_but_a_preferred_one_is(selector):
    cluster = Cluster(3, alike=True)
    cluster.store.put(ZONES + "h3", encode_zone("east"))
    cluster.put(HOST_TAGS + "h3", HostTags(("licensed",)))
    cluster.launch("a", hosts=(selector,))
    cluster.launch("b", prefer_hosts=(selector,))
    assert hosts_after(cluster, 0) == "h3 h3"
    (risk,) = outlook(InventoryReader().read(cluster.store.view), ["h3"], None).hosts[0].risks
    assert risk.why == "a would not fit on another host, because of the required hosts of a"
    cluster.order("a", migrations=1, migrate_to="h1")
    assert hosts_after(cluster, 0) == "h3 h3"
    cluster.lose("h3")
    assert hosts_after(cluster, 1) == "h3 h1"
    assert f"none of its required hosts ({selector}) is available" in cluster.reason("a")
    assert advice(cluster)[1].endswith("bring it back, or change the required hosts")


def test_a_vm_outside_its_required_hosts_is_reported_and_moved():
    cluster = crowded(spread="")
    cluster.order("b", hosts=("h2",))
    assert advice(cluster) == ["b runs on h1, but requires the hosts h2: migrate or restart it"]
    assert hosts_after(cluster, STABLE_S) == "h1 h2"


def test_a_vm_that_waits_for_its_disk_is_not_said_to_lack_capacity():
    cluster = crowded()
    cluster.close_pool()
    cluster.lose("h1")
    cluster.settle(1)
    assert advice(cluster)[1].endswith("bring it back, or make a complete disk replica reachable")


@pytest.mark.parametrize("seed", [43, 44, 65])
def test_walks_in_which_migrations_once_collided(seed):
    assert not LayoutWalk(random.Random(seed)).run()


def test_the_simulator_finds_a_planner_that_ignores_the_order_of_its_goals(monkeypatch):
    monkeypatch.setattr(planner, "_is_useful", lambda *_: True)
    assert any("does not improve" in LayoutWalk(random.Random(seed)).run() for seed in range(5))
