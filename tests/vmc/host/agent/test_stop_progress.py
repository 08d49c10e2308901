"""What a stopping host waits for, and for how long."""

import pytest
from vm_cluster import Cluster

from plasmacloud.cluster.supervisor.supervisor import SLOW_GUESTS_S
from plasmacloud.vmc.host.agent.host_stop import Remaining, remaining_work
from plasmacloud.vmc.host.keeper.stop_deadline import StopDeadline
from plasmacloud.vmc.host.protocol import stop_stall_s
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import COPIES, OWNERS, SERVERS, Owner, Phase
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.model.storage_records import Copies, DiskServer


@pytest.mark.parametrize(("own_s", "expected_s"), [(0, 30), (5, 5), (600, 600), (86400, 1200)])
def test_an_endless_drain_leaves_each_guest_its_time_to_shut_down(own_s, expected_s):
    deadline, now_s = StopDeadline(30.0), 0
    deadline.begin(0, had_lease_s=0)
    while deadline.shutdown_due_s(now_s, own_s) is None and now_s < SLOW_GUESTS_S:
        deadline.postpone(now_s, stop_stall_s())
        now_s += 1
    assert deadline.shutdown_due_s(now_s, own_s) == expected_s == SLOW_GUESTS_S - now_s
    assert deadline.is_exhausted(SLOW_GUESTS_S)


def test_the_time_without_the_store_counts_and_a_passed_deadline_is_final():
    deadline = StopDeadline(30.0)
    deadline.postpone(0, 0)
    assert not deadline.has_passed(100)
    deadline.begin(100, had_lease_s=101 - stop_stall_s())
    assert deadline.shutdown_due_s(100, 300) is None
    deadline.postpone(101, stop_stall_s())
    assert deadline.shutdown_due_s(101, 300) == 300


@pytest.mark.parametrize(
    ("phase", "replicas", "expected"),
    [
        (Phase.RUNNING, {"replica": "s2", "in_sync": True}, Remaining([], [], is_busy=False)),
        (Phase.STARTING, {"replica": "s2", "in_sync": True}, Remaining(["db"], [], is_busy=False)),
        (Phase.RUNNING, {"replica": "s2"}, Remaining([], ["db"], is_busy=True)),
        (Phase.RUNNING, {}, Remaining([], ["db"], is_busy=False)),
    ],
)
def test_a_stop_waits_until_its_guests_run_elsewhere_and_their_disks_have_another_replica(phase, replicas, expected):
    cluster = Cluster(2)
    for number in "12":
        server = DiskServer(name=f"s{number}", pool="default", address=number, host=f"h{number}")
        cluster.put(f"{SERVERS}default/{server.name}", server)
    cluster.put(OWNERS + "db", Owner(uuid="u", generation=2, phase=phase, host="h2"))
    copies = Copies(vm="db", uuid="u", pool="default", epoch=1, server="s1", holders=("s1", "s2"), **replicas)
    cluster.put(COPIES + copies.disk, copies)
    view = cluster.store.view
    assert remaining_work("h1", InventoryReader().read(view), replica_status_in(view), ["db"]) == expected


@pytest.mark.parametrize(
    ("host", "phase", "exited", "expected"),
    [
        ("h1", Phase.STOPPING, [], Remaining(["db"], [], is_busy=True)),
        ("h1", Phase.STOPPING, ["db"], Remaining(["db"], [], is_busy=False)),
        ("h2", Phase.STOPPING, [], Remaining([], [], is_busy=False)),
        ("h2", Phase.MIGRATING, [], Remaining(["db"], [], is_busy=True)),
    ],
)
def test_a_shutdown_that_is_over_or_on_another_host_does_not_postpone_a_stop(host, phase, exited, expected):
    cluster = Cluster(2)
    cluster.put(OWNERS + "db", Owner(uuid="u", generation=2, phase=phase, host=host, next_host="h1"))
    view = cluster.store.view
    assert remaining_work("h1", InventoryReader().read(view), replica_status_in(view), [], exited) == expected
