"""All hosts were stopped or lost their power, and come back one after the other."""

from collections import Counter

import pytest
from vm_cluster import Cluster

from plasmacloud.vmc.controller.returning_hosts import GRACE_S, STARTING_S

NAMES = "abcdef"


def stopped(*, running_on: str) -> Cluster:
    """Three hosts; the last one that was stopped had got all the VMs."""
    cluster = Cluster(hosts=0)
    cluster.boot(running_on)
    for name in NAMES:
        cluster.launch(name, memory_mib=100)
    cluster.settle()
    for host in {"h1", "h2", "h3"} - {running_on}:
        cluster.boot(host)
    cluster.lose("h1", "h2", "h3")
    cluster.new_controller()
    return cluster


def spread(cluster: Cluster) -> dict[str, int]:
    return dict(Counter(where.removeprefix("running ") for where in cluster.where().values()))


def test_vms_that_start_together_spread_over_the_hosts_that_come_back() -> None:
    for first, others in (("h1", ("h2", "h3")), ("h3", ("h1", "h2"))):
        cluster = stopped(running_on="h3")
        cluster.here_s = 1.0
        cluster.boot(first)
        cluster.settle()
        assert {cluster.owner(name).generation for name in NAMES} == {1}, "nothing is placed yet"
        assert cluster.state("a") == "unreachable"
        for host in others:
            cluster.boot(host)
        cluster.settle(after_s=0.5)
        assert spread(cluster) == {"h1": 2, "h2": 2, "h3": 2}


def test_a_host_that_does_not_come_back_is_waited_for_only_for_a_moment() -> None:
    cluster = stopped(running_on="h3")
    cluster.here_s = 1.0
    cluster.boot("h1")
    cluster.boot("h3")
    decision = cluster.controller.decide(cluster.store.view, cluster.now_s)
    assert decision.writes == ()
    assert decision.again_in_s == GRACE_S - 1.0
    cluster.here_s = GRACE_S
    cluster.settle()
    assert spread(cluster) == {"h1": 3, "h3": 3}


@pytest.mark.parametrize(("here_s", "expected"), [(2 * GRACE_S, {"h1": 3, "h2": 3}), (STARTING_S, {"h1": 6})])
def test_hosts_whose_agents_are_still_starting_are_waited_for_longer(here_s, expected) -> None:
    cluster = stopped(running_on="h3")
    cluster.here_s = here_s
    cluster.boot("h1")
    for host in ("h2", "h3"):
        cluster.lives[host] += 1
        cluster.lease(host)
    cluster.settle()
    cluster.boot("h2")
    cluster.settle(after_s=0.5)
    assert spread(cluster) == expected


def test_hosts_that_get_no_vms_are_not_waited_for() -> None:
    cluster = stopped(running_on="h3")
    cluster.here_s = 1.0
    cluster.drain("h2")
    cluster.boot("h1")
    cluster.boot("h3")
    cluster.settle()
    assert spread(cluster) == {"h1": 3, "h3": 3}


def test_the_failover_of_a_single_host_does_not_wait_for_returning_hosts() -> None:
    cluster = stopped(running_on="h3")
    cluster.here_s = 0.5
    for host in ("h1", "h2", "h3"):
        cluster.boot(host)
    cluster.settle()
    cluster.here_s = 60.0
    cluster.lose("h1")
    cluster.settle(after_s=0.3)
    assert spread(cluster) == {"h2": 3, "h3": 3}
