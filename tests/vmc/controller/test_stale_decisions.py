"""The store refuses a controller's write if a record that justified it has changed since the decision."""

import copy

import pytest
from vm_cluster import Cluster

from plasmacloud.vmc.model.records import ALIVE, DEPARTURES, DRAINS, EXPORTS, OWNERS, VMS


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
