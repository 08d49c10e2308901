"""Start dependencies, priorities and spread groups."""

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.vmc.controller.next_step import Rules
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.devices import GuestStatus
from plasmacloud.vmc.model.failover_settings import RESTART_DELAY_KEY, RestartDelay
from plasmacloud.vmc.model.start_order import DEPENDENCY_WAIT_S
from plasmacloud.vmc.model.storage_records import PoolRecord


def order_of_starts(cluster: Cluster, look_s: float = 0.3) -> list[str]:
    """Return the names in start order. VMs that start in the same pass are joined by ``+``."""
    cluster.now_s += look_s
    ran: list[str] = []
    before = {name for name, where in cluster.where().items() if where.startswith("running")}
    before = {name for name in before if cluster.owner(name).host not in cluster.dead}
    for _ in range(60):
        cluster.decide()
        now = {name for name, where in cluster.where().items() if where.startswith("running")}
        now = {name for name in now if cluster.owner(name).host not in cluster.dead}
        if now - before:
            ran.append("+".join(sorted(now - before)))
        before = now
        cluster.work()
    return ran


def test_the_vms_of_a_dead_host_start_in_their_order() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("db")
    cluster.launch("app", after=("db",))
    cluster.launch("web", after=("app", "db"))
    assert order_of_starts(cluster) == ["db", "app", "web"]
    cluster.boot("h2")
    cluster.lose("h1")
    cluster.decide()
    assert order_of_starts(cluster) == ["db", "app", "web"]
    assert {cluster.owner(name).host for name in ("db", "app", "web")} == {"h2"}


def test_a_waiting_vm_names_its_dependency() -> None:
    cluster = Cluster()
    cluster.launch("db")
    cluster.launch("app", after=("db",))
    cluster.decide()
    assert cluster.where() == {"db": "fencing h2", "app": "waiting"}
    assert cluster.reason("app") == "db must start first"


def test_a_dependency_that_cannot_start_does_not_block_a_vm() -> None:
    for hindrance in ("stopped", "too large", "no disk", "not there"):
        cluster = Cluster()
        if hindrance != "not there":
            cluster.launch("db", running=hindrance != "stopped", memory_mib=9999 if hindrance == "too large" else 64)
        cluster.decide()
        if hindrance == "no disk":
            cluster.disk_fails("db", "no such image")
        cluster.launch("app", after=("db",))
        cluster.settle()
        assert cluster.where()["app"].startswith("running"), hindrance


def test_a_dependency_in_a_crash_loop_does_not_block_a_vm() -> None:
    cluster = Cluster()
    cluster.launch("db")
    cluster.settle()
    for _ in range(2):
        cluster.guest_ends("db", "exit 1")
        cluster.settle()
    assert cluster.where()["db"] == "waiting"
    cluster.launch("app", after=("db",))
    cluster.settle()
    assert cluster.where()["app"].startswith("running")


def test_vms_in_a_dependency_cycle_start_together() -> None:
    cluster = Cluster()
    cluster.launch("a", after=("b",))
    cluster.launch("b", after=("c",))
    cluster.launch("c", after=("a",))
    cluster.launch("last", after=("a",))
    assert order_of_starts(cluster) == ["a+b+c", "last"]


def test_the_highest_priority_gets_the_remaining_capacity() -> None:
    cluster = Cluster(hosts=2)
    cluster.launch("batch", memory_mib=900)
    cluster.launch("shop", memory_mib=500, priority=10)
    cluster.settle()
    cluster.lose("h1", "h2")
    cluster.boot("h3")
    cluster.settle(after_s=70)
    assert cluster.where()["shop"] == "running h3"
    assert "no host has capacity" in cluster.reason("batch")


def test_a_host_limits_concurrent_starts_and_follows_priority() -> None:
    at_once = Rules().starts_at_once
    cluster = Cluster(hosts=1)
    for number in range(at_once + 3):
        cluster.launch(f"vm{number:02d}", memory_mib=1, priority=number)
    cluster.decide()
    late = [name for name, where in cluster.where().items() if where == "waiting"]
    assert late == ["vm00", "vm01", "vm02"]
    assert cluster.reason("vm00") == "h1 is busy starting other VMs"
    cluster.settle()
    assert all(where == "running h1" for where in cluster.where().values())


def test_vms_without_a_disk_occupy_no_start_slot() -> None:
    cluster = Cluster(hosts=1)
    for number in range(Rules().starts_at_once):
        cluster.launch(f"broken{number}", memory_mib=1, priority=1)
    cluster.decide()
    for number in range(Rules().starts_at_once):
        cluster.disk_fails(f"broken{number}", "no such image")
    cluster.launch("web", memory_mib=1)
    cluster.settle()
    assert cluster.where()["web"] == "running h1"


def test_a_spread_group_uses_separate_hosts_where_possible() -> None:
    cluster = Cluster(hosts=3)
    cluster.launch("big", memory_mib=600)
    cluster.settle()
    for name in ("web1", "web2", "web3"):
        cluster.launch(name, memory_mib=100, spread="web")
        cluster.settle()
    hosts = {name: cluster.owner(name).host for name in ("web1", "web2", "web3")}
    assert sorted(hosts.values()) == ["h1", "h2", "h3"]
    cluster.lose("h1")
    cluster.settle(after_s=1)
    moved = next(name for name, host in hosts.items() if host == "h1")
    assert cluster.where()[moved].startswith("running")
    assert "of spread group 'web'" in cluster.moves(moved)[-1].why


def test_a_restart_happens_once_and_keeps_the_host() -> None:
    cluster = Cluster()
    cluster.launch("web", memory_mib=600)
    cluster.settle()
    cluster.order("web", restarts=1, memory_mib=800)
    cluster.decide()
    assert (cluster.where(), cluster.reason("web")) == ({"web": "stopping h1"}, "the user restarts it")
    cluster.new_controller()
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    assert [move.cause for move in cluster.moves("web")] == ["launched", "restarted"]
    cluster.settle(after_s=100)
    assert cluster.owner("web").generation == 2, "once"


def test_a_vm_that_has_outgrown_its_host_restarts_elsewhere() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("web", memory_mib=600)
    cluster.settle()
    cluster.boot("h2", memory_mib=4000)
    cluster.order("web", restarts=1, memory_mib=2000)
    cluster.settle()
    assert cluster.where() == {"web": "running h2"}


def test_reducing_memory_frees_capacity_only_after_a_restart() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("web", memory_mib=800)
    cluster.settle()
    cluster.order("web", memory_mib=100)
    cluster.launch("db", memory_mib=500)
    cluster.settle()
    assert cluster.where() == {"db": "waiting", "web": "running h1"}
    cluster.order("web", restarts=1)
    cluster.settle()
    assert cluster.where() == {"db": "running h1", "web": "running h1"}


def report_health(cluster: Cluster, name: str, health: str) -> None:
    cluster.put(records.REPORTS + name, replace(cluster.vm(name).report, guest=GuestStatus(health=health)))


def booting_database(**settings) -> Cluster:
    cluster = Cluster(hosts=1)
    cluster.launch("db", health_check="agent", **settings)
    cluster.launch("app", after=("db",))
    cluster.settle()
    return cluster


def test_a_vm_waits_for_the_health_check_of_its_dependency_also_in_a_failover() -> None:
    cluster = booting_database()
    for host in ("h1", "h2"):
        assert cluster.reason("app").endswith("db must pass its health check first")
        report_health(cluster, "db", "starting")
        cluster.settle(after_s=DEPENDENCY_WAIT_S - 10)
        assert cluster.where()["db"] == f"running {host}" != cluster.where()["app"]
        report_health(cluster, "db", "healthy")
        cluster.settle()
        assert cluster.where()["app"] == f"running {host}"
        cluster.boot("h2")
        cluster.lose("h1")
        cluster.settle(after_s=70)


def test_a_health_check_that_never_passes_delays_a_vm_for_a_limited_time() -> None:
    cluster = booting_database()
    assert cluster.controller.decide(cluster.store.view, cluster.now_s).again_in_s <= DEPENDENCY_WAIT_S
    cluster.settle(after_s=DEPENDENCY_WAIT_S)
    cluster.launch("later", after=("db",))
    cluster.settle()
    assert cluster.where() == dict.fromkeys(("app", "db", "later"), "running h1")


@pytest.mark.parametrize("change", [{"paused": True}, {"running": False}, {"deleted": True}, {"health_check": ""}])
def test_a_dependency_that_cannot_pass_its_check_any_more_releases_a_vm(change) -> None:
    cluster = booting_database()
    cluster.order("db", **change)
    cluster.decide()
    assert cluster.where()["app"] == "fencing h1"


def test_a_dependency_with_a_health_check_blocks_nothing_while_its_pool_is_offline() -> None:
    cluster = Cluster(hosts=1)
    cluster.put(records.POOLS + "other", PoolRecord(name="other", address="storage:10810"))
    cluster.launch("db", health_check="agent", pool="other")
    cluster.decide()
    cluster.store.delete(records.POOLS + "other")
    cluster.launch("app", after=("db",))
    cluster.decide()
    assert cluster.where()["app"] == "fencing h1"


def test_a_vm_waits_for_a_dependency_that_restarts() -> None:
    cluster = Cluster(hosts=1)
    cluster.launch("db")
    cluster.settle()
    cluster.order("db", restarts=1)
    cluster.decide()
    cluster.launch("app", after=("db",))
    cluster.decide()
    assert cluster.reason("app") == "db must restart first"
    cluster.settle()
    assert cluster.where()["app"] == "running h1"


def test_a_dependency_that_keeps_crashing_before_its_check_passes_delays_a_vm_for_a_limited_time() -> None:
    cluster = booting_database()
    for _ in range(3):
        cluster.settle(after_s=DEPENDENCY_WAIT_S / 3 - 1)
        cluster.guest_ends("db", "the guest has panicked")
        cluster.settle()
        assert cluster.where() == {"db": "running h1", "app": "waiting"}
    cluster.settle(after_s=4)
    assert cluster.where()["app"] == "running h1"


@pytest.mark.parametrize("returns", [True, False])
def test_after_a_power_cut_a_vm_waits_for_a_dependency_whose_host_boots_late(returns) -> None:
    cluster = Cluster()
    cluster.put(RESTART_DELAY_KEY, RestartDelay(delay_s=90))
    cluster.launch("app", after=("db",))
    cluster.settle()
    cluster.launch("db", health_check="agent")
    cluster.settle()
    report_health(cluster, "db", "healthy")
    cluster.lose(late := cluster.owner("db").host)
    cluster.boot("h1")
    cluster.new_controller()
    cluster.settle(after_s=80)
    assert cluster.reason("app").endswith("db must start first, and its host does not respond")
    if returns:
        cluster.boot(late)
    cluster.settle(after_s=20)
    assert cluster.reason("app").endswith("db must pass its health check first")
    report_health(cluster, "db", "healthy")
    cluster.settle()
    assert cluster.state("app") == "running"
