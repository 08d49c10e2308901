"""Shared addresses and IPv6 with real packets, on three OVN hosts whose guests are network namespaces."""

import asyncio
import shutil
import sys
import time
from ipaddress import IPv6Address

import pytest
from ovn_hosts import Hosts, arrives, count_packets

from plasmacloud.common.network_model.health import gateways
from plasmacloud.lab.targets.prismnet.machines import GUESTS, OUTSIDE, site_problem
from support.cli import PLASMA
from support.wait import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.release("scenarios"), pytest.mark.timeout(400)]

SET_UP = """create lan --subnet 10.0.1.0/24 --subnet6 fd00:1::/64 --mtu 1400
router create gw --network lan --address 192.0.2.10/24 --via 192.0.2.1 --address6 2001:db8::10/64 --via6 fe80::1
port create a --network lan --host h1
port create b --network lan --host h2
port create c --network lan --host h3
port create vip --network lan --member a --member b --address 10.0.1.100
group create pair --member a --member b --allow 'tcp/22 from pair' --allow tcp/80 --allow 'vrrp from pair'
group set pair --allow 'tcp/81 from ::/0'
floating create www --address 192.0.2.20 --to vip"""
ROUTER = IPv6Address("fe80::850:aff:fe00:101")
REMOTE = "2001:db8:9::1"
KEEPALIVED = """vrrp_instance www {{
  interface eth0
  virtual_router_id 1
  priority {priority}
  virtual_ipaddress {{
    10.0.1.100/24
  }}
}}
"""
SEND = """import socket, sys
source, protocol, payload = sys.argv[1:]
link = socket.if_nametoindex("eth0")
sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, int(protocol))
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
sender.setsockopt(socket.IPPROTO_IPV6, 78, 1)  # IPV6_FREEBIND
sender.setsockopt(socket.IPPROTO_IPV6, 75, 1)  # IPV6_TRANSPARENT
sender.bind((source, 0, 0, link))
sender.sendto(bytes.fromhex(payload), ("ff02::1", 0, 0, link))
"""


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    if problem := site_problem():
        pytest.skip(problem)
    data = tmp_path_factory.mktemp("addresses")
    hosts = Hosts([*GUESTS.values()], data, data / "logs", tls=False)
    try:
        asyncio.run(hosts.start())
        hosts.settle()
        for line in SET_UP.splitlines():
            hosts.enter(f"{line} --no-wait")
        members = hosts.settle().members
        for name in GUESTS.values():
            asyncio.run(hosts.site.plug(name, members[name], "10.0.1.1"))
            hosts.shell(name, f"ip address add {members[name].address6}/128 dev eth0 nodad")
        hosts.shell(
            OUTSIDE,
            f"for it in 2001:db8::1/64 fe80::1/64 {REMOTE}/128; do ip address add $it dev eth2 nodad; done; "
            f"ip route add fd00:1::/64 via 2001:db8::10 src {REMOTE}",
        )
        for machine in (*GUESTS.values(), OUTSIDE):
            for port in (80, 81):
                hosts.serve(machine, port)
        for name in GUESTS.values():
            wait_until(lambda name=name: hosts.fetch(name, f"[{REMOTE}]", 80), f"{name} reaches the outside")
        yield hosts
    finally:
        hosts.close()
    for log in (data / "logs").iterdir():
        assert [it for it in log.read_text().splitlines() if "Traceback" in it or "error parsing" in it] == [], log


@pytest.mark.parametrize(
    ("source", "address", "port", "answers"),
    [
        ("a", "fd00:1::4", 80, "c"),
        ("c", "fd00:1::2", 80, "a"),
        (OUTSIDE, "fd00:1::2", 81, "a"),
        (OUTSIDE, "fd00:1::2", 80, ""),
        (OUTSIDE, "fd00:1::4", 80, ""),
    ],
)
def test_only_a_rule_with_an_ipv6_source_admits_the_outside_and_trace_agrees(cloud, source, address, port, answers):
    if answers:
        assert wait_until(lambda: cloud.fetch(source, f"[{address}]", port), "an answer") == answers
    else:
        assert cloud.fetch(source, f"[{address}]", port) == ""
    words = ["network", "trace", REMOTE if source == OUTSIDE else source, address, f"tcp/{port}"]
    traced = cloud.on("h1", *PLASMA, *words, "--endpoints", "10.77.0.1:2379")
    assert (traced.returncode == 0, "flows agree" in traced.stdout) == (bool(answers), source != OUTSIDE), traced


def test_a_group_as_peer_covers_ipv6_and_internal_sources_cannot_be_forged(cloud):
    wait_until(lambda: arrives(cloud, "b", "a", "[fd00:1::2]"), "a member is admitted")
    assert not arrives(cloud, "c", "a", "[fd00:1::2]")
    for machine, link in (("c", "eth0"), (OUTSIDE, "eth2")):
        cloud.shell(machine, f"ip address add fd00:1::3/128 dev {link} nodad")
        assert not arrives(cloud, machine, "a", "[fd00:1::2]", "--interface", "fd00:1::3")
        cloud.shell(machine, f"ip address del fd00:1::3/128 dev {link}")


def test_guests_learn_the_route_the_mtu_and_aaaa_records(cloud):
    route = cloud.shell("a", "ip -6 route show default")
    assert (f"via {ROUTER} " in route, "mtu 1400" in route) == (True, True), route
    assert "Address: fd00:1::4" in cloud.shell("a", "busybox nslookup -type=aaaa c.internal 10.0.1.1")


def test_the_sender_of_an_oversized_ipv6_packet_learns_the_mtu(cloud):
    send = "bash -c 'head -c 1450 /dev/zero >/dev/udp/fd00:1::2/9'; ip route get fd00:1::2"
    wait_until(lambda: "mtu 1400" in cloud.shell(OUTSIDE, send), "the sender knows the MTU")


@pytest.mark.parametrize(
    ("source", "protocol", "payload"),
    [
        pytest.param("fe80::99", 58, "86" + "00" * 15, id="router advertisement"),
        pytest.param("fe80::99", 60, "3a00010400000000" + "86" + "00" * 15, id="behind an extension header"),
        pytest.param("fe80::99", 58, "88" + "00" * 7 + ROUTER.packed.hex(), id="neighbour advertisement"),
        pytest.param(str(ROUTER), 58, "87" + "00" * 7 + "fe80" + "11" * 14, id="neighbour solicitation"),
        pytest.param(str(ROUTER), 58, "89" + "00" * 39, id="redirect"),
        pytest.param("fe80::99", 17, "022302220008ffff", id="DHCPv6 reply"),
    ],
)
def test_a_guest_cannot_pose_as_the_router(cloud, source, protocol, payload):
    def send(*packet):
        sent = cloud.on("a", sys.executable, "-IS", "-c", SEND, *map(str, packet))
        assert sent.returncode == 0, sent.stderr

    def control_arrives():
        """Send an echo reply behind the forged packet, which shows that the latter had its chance."""
        send(source, protocol, payload)
        send(source, 58, "81" + "00" * 7)
        return echo_replies() != before

    def echo_replies():
        return cloud.shell("c", "grep Icmp6InEchoReplies /proc/net/snmp6")

    from_a = f"ether saddr 0a:50:0a:00:01:02 ip6 saddr {source} ip6 daddr ff02::1"
    forged_arrived, before = count_packets(cloud, "c", f"{from_a} @th,0,8 != 0x81"), echo_replies()
    wait_until(control_arrives, "an ordinary packet arrives")
    assert not forged_arrived()


def test_only_members_can_claim_a_shared_address_and_it_counts_as_their_group(cloud):
    claim = "ip address add 10.0.1.100/24 dev eth0; busybox arping -qU -c1 -w1 -I eth0 10.0.1.100"
    cloud.shell("a", claim)
    wait_until(lambda: cloud.fetch(OUTSIDE, "192.0.2.20", 80) == "a", "the holder answers")
    wait_until(lambda: arrives(cloud, "a", "b", "10.0.1.3", "--interface", "10.0.1.100"), "its group is admitted")
    cloud.shell("c", claim)
    assert not arrives(cloud, "c", "b", "10.0.1.3", "--interface", "10.0.1.100")
    assert cloud.fetch(OUTSIDE, "192.0.2.20", 81) == ""
    for machine, address in ((OUTSIDE, "192.0.2.20"), ("b", "10.0.1.100")):
        assert wait_until(lambda ends=(machine, address): cloud.fetch(*ends, 80), "an answer") == "a"
    for machine in "ac":
        cloud.shell(machine, "ip address del 10.0.1.100/24 dev eth0")


def test_keepalived_keeps_the_floating_address_when_the_holders_host_loses_power(cloud):
    """The host is also the router's gateway. It stays off, so this test comes last. `-s` shows the outage."""
    if not (keepalived := shutil.which("keepalived", path="/usr/sbin")):
        pytest.skip("keepalived is not installed")
    cloud.enter("group set pair --member c")
    cloud.enter("port set vip --member c")
    host = gateways(state := cloud.settle(gateways))["gw"]
    holder = GUESTS[host]
    standby = min({*GUESTS.values()} - {holder})
    for guest, priority in ((holder, 150), (standby, 100)):
        (config := cloud.data / f"{guest}.conf").write_text(KEEPALIVED.format(priority=priority))
        files = ("-f", config, "-p", config.with_suffix(".pid"), "-r", config.with_suffix(".vrrp"))
        log = cloud.spawn(guest, "keepalived", keepalived, "--dont-fork", "--log-console", "--no-syslog", "-P", *files)
        wait_until(
            lambda: cloud.fetch(OUTSIDE, "192.0.2.20", 80) == holder, "the holder answers", explain=log.read_text
        )
    wait_until(lambda: "BACKUP STATE" in log.read_text(), "the standby runs")
    for _ in range(5):  # A standby that heard none of these would have taken over.
        wait_until(count_packets(cloud, standby, "ip protocol 112"), "an advertisement")
    assert "MASTER STATE" not in log.read_text()

    began_s = time.monotonic()
    assert all(proof.landed for proof in asyncio.run(cloud.site.power_off_all([host, holder])))
    wait_until(lambda: cloud.fetch(OUTSIDE, "192.0.2.20", 80) == standby, "the standby answers")
    print(
        f"outage: {time.monotonic() - began_s:.1f} s; the host was southbound {state.statuses[host].pieces['sb'].state}"
    )
