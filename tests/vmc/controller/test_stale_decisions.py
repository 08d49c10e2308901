"""The store refuses a controller's write if a record that justified it has changed since the decision."""

import copy

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.client import missing, put
from plasmacloud.vmc.model.records import ALIVE, DEPARTURES, DRAINS, EXPORTS, OWNERS, VMS
from plasmacloud.vmc.model.transactions import Edit, transactions


def launch(cluster):
    cluster.launch("web")


def after_launch(event):
    def prepare(cluster):
        launch(cluster)
        cluster.settle()
        event(cluster)

    return prepare


TARGET = [ALIVE + "h2", DRAINS + "h2"]
DECISIONS = {
    "first placement": (launch, "fencing h1", [VMS + "web", ALIVE + "h1", DRAINS + "h1"]),
    "start after the fence": (launch, "starting h1", [EXPORTS + "web"]),
    "failover": (after_launch(lambda it: it.lose("h1")), "fencing h2", [ALIVE + "h1", *TARGET]),
    "start after a failover": (after_launch(lambda it: it.lose("h1")), "starting h2", [EXPORTS + "web"]),
    "migration": (after_launch(lambda it: it.drain("h1")), "migrating h1", TARGET),
    "handover": (after_launch(lambda it: it.drain("h1")), "fencing h2", [DEPARTURES + "web", *TARGET]),
    "removal": (after_launch(lambda it: it.order("web", deleted=True)), None, [VMS + "web", EXPORTS + "web"]),
}


def transaction_that_reaches(cluster, state):
    """Run the cluster until the VM has this state, and return the last transaction with the store before it."""
    for _ in range(20):
        for write in cluster.controller.decide(cluster.store.view, cluster.now_s).writes:
            before = copy.deepcopy(cluster.store)
            assert cluster.store.commit(write.txn)
            if cluster.where().get("web") == state:
                return write.txn, before
        cluster.work()
        cluster.now_s += 1
    raise AssertionError(f"the VM never reached the state {state}: {cluster.where()}")


@pytest.mark.parametrize("decision", DECISIONS)
def test_a_decision_is_not_committed_after_a_record_behind_it_has_changed(decision):
    prepare, state, keys = DECISIONS[decision]
    prepare(cluster := Cluster(alike=True))
    transaction, store = transaction_that_reaches(cluster, state)
    for key in (OWNERS + "web", *keys):
        (changed := copy.deepcopy(store)).put(key, b"{}")
        assert not changed.commit(transaction), key


@pytest.mark.parametrize("change", [{"uuid": "predecessor"}, {"generation": 1}, {"name": ""}], ids=str)
def test_a_failover_does_not_start_on_an_export_that_is_not_open_for_its_generation(change):
    DECISIONS["failover"][0](cluster := Cluster(alike=True))
    transaction_that_reaches(cluster, "fencing h2")
    cluster.work()
    cluster.put(EXPORTS + "web", replace(cluster.vm("web").export, **change))
    cluster.decide()
    assert cluster.where() == {"web": "fencing h2"}


@pytest.mark.parametrize(
    "change", [{"uuid": "predecessor"}, {"generation": 1}, {"complete": False}, {"problem": "lost"}, None], ids=str
)
def test_a_guest_is_handed_over_only_to_the_target_that_has_received_all_of_this_migration(change):
    DECISIONS["migration"][0](cluster := Cluster(alike=True))
    transaction_that_reaches(cluster, "migrating h1")
    cluster.work()
    if change is None:
        cluster.boot("h2")
    else:
        cluster.put(DEPARTURES + "web", replace(cluster.vm("web").departure, **change))
    cluster.decide()
    assert cluster.owner("web").generation == 1


@pytest.mark.parametrize("change", [{"uuid": "predecessor"}, {"disk_removed": False}], ids=str)
def test_a_deleted_vm_keeps_its_records_until_its_own_disk_is_removed(change):
    DECISIONS["removal"][0](cluster := Cluster())
    transaction_that_reaches(cluster, "stopped")
    cluster.work()
    cluster.put(EXPORTS + "web", replace(cluster.vm("web").export, **change))
    cluster.decide()
    assert cluster.where() == {"web": "stopped"}


def test_edits_keep_their_conditions_when_they_are_spread_over_several_transactions():
    edits = [Edit(compares=(missing(str(key)),), ops=(put(str(key)),), why="") for key in range(250)]
    for write in transactions(edits):
        assert [each.key for each in write.txn.compares] == [each.key for each in write.txn.success]
