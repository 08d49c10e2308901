"""The decisions about shared addresses and IPv6. `test_guest_address_packets` checks their effect."""

import asyncio
import subprocess
import sys
from unittest import mock

import pytest
from msgspec.structs import replace

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.lockout import lockouts
from plasmacloud.common.network_model.references import without_members
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, Port, Router, SecurityGroup, Topology
from plasmacloud.common.network_model.trace import make_packet, trace
from plasmacloud.common.network_model.validation import checked
from plasmacloud.prismnet import chassis
from plasmacloud.prismnet.jsonrpc import OvnError
from plasmacloud.prismnet.northbound import desired_rows
from plasmacloud.prismnet.rows import Ref
from support.cloud import require_namespaces
from support.wait import DEADLINE_S

TOPOLOGY = Topology(
    network={"lan": Network("10.0.0.0/23", "ovn", subnet6="fd00:1::/64"), "back": Network("10.0.2.0/24", "ovn")},
    router={"gw": Router(("lan", "back"), "192.0.2.10/24", address6="2001:db8::10/64")},
    port={
        "a": Port("lan", "h1", "10.0.0.5"),
        "b": Port("lan", "h2", "10.0.1.5"),
        "c": Port("back", "h3", "10.0.2.5"),
        "vip": Port("lan", address="10.0.0.100", members=("a", "later")),
    },
    group={"web": SecurityGroup(("a",), ("tcp/80", "vrrp from web", "tcp/22 from 2001:db8::/32"))},
)
STATE = NetworkState({}, TOPOLOGY)
SEND_THROUGH_FILTER = """import socket, subprocess
from plasmacloud.prismnet.config import search_path
from plasmacloud.prismnet.router_guard import filter_commands
for command in ["ip link set lo up".split(), *filter_commands("lo") * 2]:
    subprocess.run(command, check=True, env={"PATH": search_path()})
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
for start, hop_limit in (("86dd 6fc0", "ff"), ("86dd 6000", "ff"), ("86dd 6fc0", "fe"), ("0800 6fc0", "ff")):
    try:
        link.sendto(bytes(12) + bytes.fromhex(f"{start} 00000000 3a {hop_limit}") + bytes(40), ("lo", 0))
        print("sent")
    except OSError:
        print("dropped")
"""


def edited(kind, name, **fields):
    return TOPOLOGY.with_one(kind, name, replace(TOPOLOGY.find(kind, name), **fields))


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (edited("network", "lan", subnet6="fd00:1::/48"), "local /64"),
        (edited("network", "lan", subnet6="fe80::/64"), "local /64"),
        (edited("network", "lan", subnet6="fd00::%x||1/64"), "must not have a zone"),
        (edited("network", "lan", subnet6="2001:db8::/64"), "overlaps"),
        (edited("network", "back", subnet6="FD00:1:0::/64"), "overlaps"),
        (edited("network", "lan", mtu=1200), "at least 1280"),
        (edited("network", "back", mtu=1200), "on all its networks"),
        (edited("router", "gw", address=""), "requires an external IPv4"),
        (edited("router", "gw", address6="2001:db8::10"), "with a prefix length"),
        (edited("router", "gw", via6="2001:db9::1"), "on the same link"),
        (edited("group", "web", allow=("any from ::1%x||1",)), "not a valid rule"),
        (edited("group", "web", members=("vip",)), "cannot be a member"),
        (edited("port", "vip", host="h1"), "both a host and members"),
        (edited("port", "vip", members=("c",)), "would not be on the network lan"),
        (edited("port", "vip", members=("x@shop",)), "not in its project"),
        (edited("port", "vip", address="10.0.1.5"), "cannot be used for both"),
        (edited("port", "b", host=""), "needs a host or members"),
        (
            TOPOLOGY.with_all(
                edited("router", "gw", address="192.0.2.9/24", address6="2001:db8::9/64").qualified("shop")
            ),
            "fd00:1::/64 is already in use",
        ),
    ],
)
def test_an_unusable_setting_is_refused_with_its_reason(wanted, words):
    with pytest.raises(NetworkError, match=words):
        checked(STATE, wanted)


def test_a_port_may_use_only_its_own_and_its_shared_addresses():
    rows = desired_rows(STATE)
    ports = {name: rows[Ref("Logical_Switch_Port", STATE.members[name].interface)] for name in "abc"}
    assert {name: port["port_security"][0].split()[1:] for name, port in ports.items()} == {
        "a": ["10.0.0.5", "fd00:1::5", "10.0.0.100", "fe80::/64"],
        "b": ["10.0.1.5", "fd00:1::105", "fe80::/64"],
        "c": ["10.0.2.5"],
    }
    assert rows[Ref("Logical_Switch_Port", "vip.shared")]["options"]["virtual-parents"] == ports["a"]["name"]


def test_a_shared_address_stays_reserved_without_members():
    state = NetworkState({}, checked(STATE, without_members(TOPOLOGY, {"a", "later"})))
    assert state.topology.port["vip"] == Port("lan", address="10.0.0.100")
    assert Ref("Logical_Switch_Port", "vip.shared") not in desired_rows(state)


def test_ipv6_is_closed_to_the_outside_and_guards_the_router():
    rows, internal = desired_rows(STATE), "ip6.src == {fe80::/64, fd00:1::/64}"
    acls = {row["match"]: (row["priority"], row["action"]) for ref, row in rows.items() if ref.table == "ACL"}
    assert acls["outport == @dual_stack && ip6"] == (900, "drop")
    assert acls[f'outport == "gw.uplink.port.peer" && ip6.dst == fd00:1::/64 && {internal}'] == (1000, "drop")
    assert [match for match in acls if "ip6" in match and "tcp.dst == 80" in match] == [
        f"outport == @group_web && ip6 && {internal} && tcp.dst == 80"
    ]
    (guard,) = rows[Ref("Logical_Switch", "lan")]["qos_rules"]
    assert "nd.target == fe80::850:aff:fe00:1)" in rows[guard]["match"]


def test_the_kernel_drops_only_marked_ipv6_packets_from_the_same_link():
    require_namespaces()
    argv = ["unshare", "--map-root-user", "--net", sys.executable, "-c", SEND_THROUGH_FILTER]
    assert subprocess.check_output(argv, text=True, timeout=DEADLINE_S).split() == ["dropped", "sent", "sent", "sent"]


def test_an_interface_is_attached_even_if_its_filter_fails_which_is_reported_and_retried(tmp_path, monkeypatch):
    def run(_directory, program, *_words):
        if program == "tc":
            raise OvnError("unknown qdisc")

    monkeypatch.setattr(chassis, "run_tool", tool := mock.AsyncMock(side_effect=run))
    monkeypatch.setattr(chassis, "shield_host", mock.Mock())
    monkeypatch.setattr(chassis.JsonRpc, "transact", mock.AsyncMock(return_value=[[]]))
    switch = chassis.Chassis(mock.Mock(directory=tmp_path, uplinks={}))
    asyncio.run(switch._plug({"prism-v1": 7}))
    assert "add-port" in tool.call_args.args
    assert "unknown qdisc" in switch.guard_problem

    tool.side_effect = None  # The operator installs the modules, and no interface changes.
    switch.conf, switch.vswitchd = mock.Mock(), mock.Mock()
    monkeypatch.setattr(chassis, "interfaces", lambda: {"prism-v1": 7})
    monkeypatch.setattr(chassis.JsonRpc, "transact", mock.AsyncMock(return_value=[[], []]))
    asyncio.run(switch.step())
    assert switch.guard_problem == ""


@pytest.mark.parametrize(
    ("packet", "passes"),
    [
        ("b vip tcp/80", True),
        ("b vip tcp/81", False),
        ("vip a vrrp", True),
        ("b a vrrp", False),
        ("b fd00:1::5 tcp/80", True),
        ("fd00:1::105 a tcp/22", False),
    ],
)
def test_a_trace_applies_the_groups_to_shared_and_ipv6_addresses(packet, passes):
    assert trace(STATE, make_packet(STATE, *packet.split()))[-1].passes == passes


@pytest.mark.parametrize(
    "wanted",
    [edited("group", "web", allow=()), edited("network", "lan", subnet6=""), edited("router", "gw", address6="")],
)
def test_losing_ssh_over_ipv6_needs_confirmation_and_gaining_it_does_not(wanted):
    after = NetworkState({}, checked(STATE, wanted))
    assert lockouts(STATE, after) == ["a would no longer accept SSH at fd00:1::5 from 2001:db8::/32"]
    assert lockouts(after, STATE) == []


@pytest.mark.parametrize(
    ("rule", "match", "passes"),
    [
        ("icmp/8", "icmp4.type == 8", ["b a icmp"]),
        ("icmp/3/4", "icmp4.type == 3 && icmp4.code == 4", []),
        ("esp", "ip.proto == 50", ["b a esp", "b fd00:1::5 esp"]),
    ],
)
def test_a_rule_selects_an_icmp_type_of_ipv4_or_esp(rule, match, passes):
    state = NetworkState({}, checked(STATE, edited("group", "web", allow=(f"{rule} from lan",))))
    matches = [row["match"] for ref, row in desired_rows(state).items() if ref.table == "ACL"]
    assert any(each.endswith(match) for each in matches)
    assert not any("ip6" in each and "icmp4" in each for each in matches)
    packets = ("b a icmp", "b fd00:1::5 icmp", "b a esp", "b fd00:1::5 esp")
    assert [it for it in packets if trace(state, make_packet(state, *it.split()))[-1].passes] == passes
