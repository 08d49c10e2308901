"""Only the hosts decide whether the networks are safe. Mistakes and dead members are reported to their projects."""

import msgspec
import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from plasmacloud.client import KeyValue
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import balancer_health, judge_networks
from plasmacloud.common.network_model.records import Host, HostStatus, PathReport, ProcessStatus, VmSummary
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import LoadBalancer, Network, Port, Router, SecurityGroup, Topology
from plasmacloud.common.network_model.trace import make_packet, trace
from plasmacloud.common.network_model.validation import checked
from plasmacloud.common.network_model.visibility import visible_network_record
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.vmc.api.metrics import _network_metrics
from plasmacloud.vmc.api.usage import render_balancers

LAN = Network("10.0.0.0/24", "ovn")
BASE = Topology(
    network={"lan": LAN},
    router={"gw": Router(("lan",), "192.0.2.10/24", "192.0.2.1")},
    port={"a": Port("lan", "h1", "10.0.0.2"), "b": Port("lan", "h2", "10.0.0.3")},
    balancer={"shop": LoadBalancer("192.0.2.30", 443, ("a", "b", "idle", "gone"), member_port=80)},
)
HOST = Host("", "", ("public",), mtu=1500, name_servers=("192.0.2.53",))
FAILED = replace(HOST, uplinks=(), failed_uplinks=("public",))


def state_of(topology=BASE, *, hosts=(HOST,) * 3, failed_checks=(), paths=None):
    stored = {
        records.TOPOLOGY: topology,
        records.VMS + "idle": VmSummary("1" * 8, "ovn:lan:10.0.0.4/24"),
        records.VMS + "nicless": VmSummary("2" * 8),
    }
    for number, host in enumerate(hosts, 1):
        pieces = dict.fromkeys(records.DATABASES, ProcessStatus("leader" if number == 1 else "follower"))
        checks = None if failed_checks is None else dict(failed_checks)
        stored[f"{records.HOSTS}h{number}"] = host
        stored[f"{records.STATUS}h{number}"] = HostStatus(pieces, failed_checks=checks)
        stored[f"{records.PATHS}h{number}"] = paths or PathReport()
    return NetworkState({key: KeyValue(b"", msgspec.json.encode(it), 1, 1, 1, 0) for key, it in stored.items()})


def samples(state, name):
    families = [
        *_network_metrics(state),
        *text_string_to_metric_families(render_balancers(state, UNRESTRICTED).decode()),
    ]
    (family,) = (each for each in families if each.name == f"plasma_network_{name}")
    return {" ".join(each.labels.values()): each.value for each in family.samples}


@pytest.mark.parametrize(
    ("kind", "resource", "remark"),
    [
        ("group", SecurityGroup(("nicless",)), "group x has no effect on nicless"),
        ("router", Router((), "198.51.100.2/24", uplink="typo"), "no host has the uplink typo"),
        ("port", Port("lan", "typo", "10.0.0.9"), "host typo does not run"),
        ("balancer", LoadBalancer("192.0.2.31", 80, ("idle",)), "balancer x has no healthy member"),
        ("network", Network("10.1.0.0/24", "ovn", mtu=8942), "network x loses large packets"),
    ],
)
def test_a_mistake_in_a_resource_is_a_remark(kind, resource, remark):
    health = judge_networks(state_of(BASE.with_one(kind, "x", resource)))
    assert (health.safe, health.problems) == (True, [])
    assert [remark in each for each in health.remarks] == [True]


def test_an_ovn_network_in_a_cluster_without_ovn_is_not_served():
    assert judge_networks(state_of(Topology(), hosts=())).safe
    health = judge_networks(state_of(Topology(network={"lan": LAN}), hosts=()))
    assert (health.serving, health.safe, health.lacks_ovn) == (False, False, True)
    assert "no host runs `plasma network serve`" in health.sentence
    assert "network lan is inactive" in health.remarks[0]


@pytest.mark.parametrize("failed", [1, 2, 3])
def test_failed_uplinks_are_reported_and_are_unsafe_without_two_that_work(failed):
    state = state_of(hosts=[FAILED] * failed + [HOST] * (3 - failed))
    health = judge_networks(state)
    assert (health.safe, len(health.remarks)) == (failed == 1, failed)
    assert [*samples(state, "uplink_up").values()].count(0) == failed


def test_a_next_hop_that_answers_no_host_raises_the_alert_but_blames_no_host():
    state = state_of(paths=PathReport(silent=("public",)))
    assert judge_networks(state).safe
    assert "no next hop on the uplink public" in judge_networks(state).remarks[0]
    assert not any(samples(state, "uplink_up").values())


def test_each_member_has_the_result_of_the_check_of_its_own_port():
    state = state_of(failed_checks={"a": ["tcp/80"], "b": ["tcp/81", "udp/80"]})
    assert balancer_health(state) == {"shop": {"a": "failing", "b": "healthy", "idle": "stopped", "gone": "absent"}}
    assert samples(state, "balancer_member_up") == {"shop a": 0, "shop b": 1, "shop idle": 0, "shop gone": 0}
    assert samples(state, "balancers_down") == {"": 0}
    assert samples(state_of(failed_checks={"a": ["tcp/80"], "b": ["tcp/80"]}), "balancers_down") == {"": 1}
    assert balancer_health(state_of(failed_checks=None))["shop"]["a"] == "unknown"
    assert balancer_health(state_of(hosts=[HOST]))["shop"]["b"] == "unknown"


@pytest.mark.parametrize(("failing", "passes"), [("a", True), ("ab", False)])
def test_the_trace_passes_only_while_a_member_is_healthy(failing, passes):
    state = state_of(failed_checks={name: ["tcp/80"] for name in failing})
    steps = trace(state, make_packet(state, "192.0.2.1", "shop", "tcp/443"))
    assert steps[-1].passes == passes
    assert any(f"check fails on {', '.join(failing)}" in step.text for step in steps)


def test_a_project_sees_the_checks_of_its_own_members_only():
    status = msgspec.json.encode(HostStatus({}, failed_checks={"a@shop": ["tcp/80"], "b@blog": ["tcp/80"]}))
    visible = visible_network_record(records.STATUS + "h1", status, UNRESTRICTED, "shop")
    assert [*msgspec.json.decode(visible, type=HostStatus).failed_checks] == ["a@shop"]


def test_a_network_inherits_name_servers_from_its_router_or_else_from_the_hosts():
    back = Network("10.1.0.0/24", "ovn", dns=("192.0.2.54",))
    both = BASE.with_one("network", "back", back).with_one(
        "router", "gw", replace(BASE.router["gw"], networks=("lan", "back"))
    )
    assert state_of(both).name_servers("lan") == ("192.0.2.54",)
    assert state_of(hosts=(replace(HOST, name_servers=("192.0.2.9",)), HOST, HOST)).name_servers("lan") == (
        "192.0.2.53",
    )
    assert state_of(BASE.with_one("router", "gw", Router(("lan",)))).name_servers("lan") == ()


def test_a_name_server_of_the_hosts_is_not_offered_to_a_network_that_overlaps_it():
    """A guest would look for it on its own link, and so could not resolve VM names either."""
    host = replace(HOST, name_servers=("10.0.0.53", "192.0.2.53"))
    assert state_of(hosts=[host] * 3).name_servers("lan") == ("192.0.2.53",)


def test_a_host_whose_pings_are_dropped_gets_a_remark_and_blocks_nothing():
    view = dict(state_of(paths=PathReport({records.TUNNELS: "10.9.0.1"})).view)
    view[records.PATHS + "h3"] = state_of(paths=PathReport(silent=(records.TUNNELS,))).view[records.PATHS + "h3"]
    health = judge_networks(NetworkState(view))
    assert health.safe
    assert health.remarks[0].startswith("h3 gets no answers to its pings")


def test_jumbo_frames_need_the_tunnel_link_of_every_host():
    wanted, large = BASE.with_one("network", "lan", replace(LAN, mtu=8942)), replace(HOST, mtu=9000)
    assert checked(state_of(hosts=[large] * 3), wanted) == wanted
    with pytest.raises(NetworkError, match="but h2 has 1500"):
        checked(state_of(hosts=(large, HOST, large)), wanted)
