"""The controller moves nothing after a short interruption, during a suspension, or right after an outage."""

from vm_cluster import Cluster

from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.controller.restart.absences import Observer
from plasmacloud.vmc.controller.restart.rule import REJOIN_S
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import LEASE_KEY, SUSPENSION_KEY, LeaseSetting, Suspension


def cluster_with_vm() -> Cluster:
    cluster = Cluster()
    cluster.launch("web")
    cluster.settle()
    assert cluster.where() == {"web": "running h1"}
    return cluster


def test_an_interruption_as_long_as_the_configured_lease_moves_nothing() -> None:
    cluster = cluster_with_vm()
    cluster.put(LEASE_KEY, LeaseSetting(lease_s=30))
    cluster.lose("h1")  # At worst, the last renewal was 5 s before the interruption.
    cluster.settle(7.0)
    assert cluster.where() == {"web": "running h1"}
    cluster.settle(1.5)
    assert cluster.where() == {"web": "running h2"}


def test_a_suspension_keeps_vms_in_place_until_it_ends() -> None:
    cluster = cluster_with_vm()
    cluster.put(SUSPENSION_KEY, Suspension(reason="new switch"))
    cluster.lose("h1")
    cluster.launch("new")
    cluster.settle(3600.0)
    assert cluster.where() == {"new": "running h2", "web": "running h1"}
    cluster.store.delete(SUSPENSION_KEY)
    cluster.settle()
    assert cluster.where()["web"] == "running h3"


def test_a_host_that_is_confirmed_dead_fails_over_during_a_suspension() -> None:
    cluster = cluster_with_vm()
    cluster.put(SUSPENSION_KEY, Suspension())
    cluster.lose("h1")
    cluster.put(records.DEATHS + "h1", records.ConfirmedDeath(operator="ann", reason="it burned"))
    cluster.settle()
    assert cluster.where() == {"web": "running h2"}


def test_hosts_get_time_to_regain_their_leases_after_an_outage() -> None:
    cluster = cluster_with_vm()
    returned_s = cluster.now_s
    cluster.controller = Controller("h2", observer=lambda: Observer(rejoined_ago_s=cluster.now_s - returned_s))
    cluster.lose("h1")
    cluster.settle(REJOIN_S - 0.1)
    assert cluster.where() == {"web": "running h1"}
    cluster.settle(0.2)
    assert cluster.where() == {"web": "running h2"}


def test_a_controller_whose_host_never_regains_its_lease_still_fails_over() -> None:
    cluster = cluster_with_vm()
    cluster.controller = Controller("h1", observer=lambda: Observer(rejoined_ago_s=0.0))
    cluster.lose("h1")
    cluster.settle(2 * REJOIN_S)
    assert cluster.where() == {"web": "running h2"}
