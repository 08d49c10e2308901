"""A guest that does not shut down in time keeps running, and the request fails."""

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.common.tasks.records import TaskState
from plasmacloud.vmc.controller.drain import progress
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.shutdowns import NOT_SHUT_DOWN, attempt_number
from plasmacloud.vmc.service.convergence import NotConverging, has_converged, has_restarted
from plasmacloud.vmc.service.vm_state import reason_of
from plasmacloud.vmc.tasks.goals import VmGoal
from plasmacloud.vmc.tasks.vm_progress import observe_request


@pytest.fixture
def cluster():
    cluster = Cluster(hosts=2)
    cluster.launch("db")
    cluster.settle()
    return cluster


def miss_shutdown(cluster):
    cluster.decide()
    vm = cluster.vm("db")
    assert vm.owner.phase is records.Phase.STOPPING
    cluster.put(records.REPORTS + "db", replace(vm.report, missed_shutdown=attempt_number(vm.spec, vm.owner)))
    cluster.decide()


def assert_failed(cluster, kind, has_ended):
    vm, view = cluster.vm("db"), cluster.store.view
    with pytest.raises(NotConverging, match="keeps running"):
        has_ended(vm, vm.spec)
    goal = VmGoal(vm.spec.uuid, vm.spec.running, vm.spec.starts, vm.spec.restarts, 0, "")
    assert observe_request(view, kind, "db", goal).state is TaskState.FAILED
    assert NOT_SHUT_DOWN in reason_of(vm, InventoryReader().read(view))


def test_a_failed_stop_can_be_repeated_and_completes_when_the_guest_powers_off(cluster):
    cluster.order("db", running=False)
    miss_shutdown(cluster)
    assert_failed(cluster, "stop", has_converged)
    stale = cluster.vm("db")
    cluster.order("db", repeated_stops=1)
    assert not has_converged(cluster.vm("db"), cluster.vm("db").spec)
    assert not has_converged(stale, cluster.vm("db").spec), "a mirror may still show the previous failure"
    cluster.settle()
    assert has_converged(cluster.vm("db"), cluster.vm("db").spec)


def test_a_start_withdraws_a_failed_stop_without_a_new_boot(cluster):
    cluster.order("db", running=False)
    miss_shutdown(cluster)
    cluster.order("db", running=True, starts=1)
    cluster.decide()
    assert has_converged(cluster.vm("db"), cluster.vm("db").spec)
    assert cluster.owner("db").generation == 1
    cluster.order("db", running=False)
    cluster.decide()
    assert not cluster.vm("db").has_missed_shutdown


def test_a_guest_that_powers_off_after_its_restart_has_failed_starts_again_once(cluster):
    cluster.order("db", restarts=1)
    miss_shutdown(cluster)
    assert (cluster.where(), cluster.owner("db").generation) == ({"db": "running h1"}, 1)
    assert_failed(cluster, "restart", has_restarted)
    for phase in (records.Phase.RUNNING, records.Phase.STOPPED):
        cluster.guest_ends("db", "powered off", clean=True)
        cluster.settle()
        assert (cluster.owner("db").phase, cluster.owner("db").generation) == (phase, 2)


def test_a_drain_leaves_a_guest_that_does_not_shut_down_and_the_next_drain_tries_again(cluster):
    cluster.drain("h1")
    miss_shutdown(cluster)
    cluster.settle(60)
    so_far = progress(InventoryReader().read(cluster.store.view), "h1", ["db"])
    assert (cluster.where(), so_far.leaving) == ({"db": "running h1"}, ())
    assert "did not shut down" in so_far.staying["db"]
    cluster.undrain("h1")
    cluster.settle()
    cluster.drain("h1")
    cluster.settle()
    assert cluster.where() == {"db": "running h2"}


def test_a_drain_does_not_wait_for_a_stop_that_has_failed(cluster):
    cluster.order("db", running=False)
    miss_shutdown(cluster)
    cluster.drain("h1")
    so_far = progress(InventoryReader().read(cluster.store.view), "h1", ["db"])
    assert (so_far.leaving, so_far.staying) == ((), {"db": NOT_SHUT_DOWN})


def test_a_stop_ends_a_guest_that_its_pool_has_fenced(cluster):
    cluster.order("db", running=False)
    miss_shutdown(cluster)
    cluster.put(records.EXPORTS + "db", replace(cluster.vm("db").export, generation=2, name="", writes_lost=True))
    cluster.decide()
    assert (cluster.owner("db").phase, cluster.owner("db").generation) == (records.Phase.STOPPED, 3)
    assert "could not shut down" in cluster.owner("db").reason
