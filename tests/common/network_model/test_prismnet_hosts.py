"""Real OVN on three hosts, real packets, and `ovn-nbctl` beside our commands. Each test leaves the cloud as it was."""

import asyncio
import contextlib
import json
import re
import shlex
import shutil
import signal
from dataclasses import replace

import pytest
from ovn_hosts import Hosts, arrives, count_packets

from plasmacloud.client import LeaseNotFound, SyncClient
from plasmacloud.common.network_model.health import gateways, judge_networks
from plasmacloud.common.network_model.records import STATUS
from plasmacloud.common.network_model.state import NetworkState, trial_key
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.control.conditions import CONDITIONS, decode_reports
from plasmacloud.identity.project_limits import LIMITS
from plasmacloud.identity.records import PROJECTS
from plasmacloud.lab.targets.prismnet.machines import GUESTS, OUTSIDE, site_problem
from plasmacloud.prismnet.config import name_servers
from plasmacloud.prismnet.controller import EPOCH, read_northbound
from plasmacloud.prismnet.jsonrpc import JsonRpc, PreconditionFailed
from plasmacloud.prismnet.northbound import gateway_order
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from plasmacloud.sandbox.network.base import both
from plasmacloud.sandbox.network.namespaces import SWITCH
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

SET_UP = """create lan --subnet 10.0.1.0/24
create back --subnet 10.0.2.0/24
router create gw --network lan --network back --address 192.0.2.10/24 --via 192.0.2.1
port create a --network lan --host h1
port create b --network lan --host h2
port create c --network back --host h3
group create front-end --member a --member b --allow tcp/22 --allow tcp/80 --allow 'tcp/81 from back'
group create db --member c --allow tcp/22 --allow 'tcp/80-81 from front-end' --allow-out 'tcp/81 to lan'
floating create www --address 192.0.2.20 --to a
balancer create shop --address 192.0.2.30 --port 8080 --member-port 80 --member a --member b
balancer create inner --address 10.0.2.100 --port 80 --member c"""


class SteadyHosts(Hosts):
    """Hosts that stay registered through a stall. A change fails unless every host acknowledges it."""

    def host_plan(self, host, *other_roles):
        return replace(super().host_plan(host, *other_roles), environment=LONG_TIMERS)

    def expire(self, key):
        """End the lease of a key now, unless it has already expired."""
        with SyncClient(self.endpoints, timeout=DEADLINE_S) as client, contextlib.suppress(LeaseNotFound):
            for record in client.get(key):
                client.lease_revoke(record.lease)


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    if problem := site_problem() or next(
        (f"there is no {it}" for it in ("busybox", "curl") if not shutil.which(it)), ""
    ):
        pytest.skip(problem)
    data = tmp_path_factory.mktemp("a-directory-whose-name-is-too-long-for-the-address-of-a-unix-socket")
    hosts = SteadyHosts([*GUESTS.values(), "h4"], data, data / "logs", tls=False)
    try:
        asyncio.run(hosts.start())
        hosts.settle()
        for line in SET_UP.splitlines():
            hosts.enter(f"{line} --no-wait")
        state = hosts.settle()
        for name, member in state.members.items():
            asyncio.run(hosts.site.plug(name, member, str(state.topology.network[member.network].gateway)))
        for machine in (*GUESTS.values(), OUTSIDE):
            for port in (80, 81):
                hosts.serve(machine, port)
        hosts.carries()
        yield hosts
    finally:
        hosts.close()
    for log in (data / "logs").iterdir():
        assert [it for it in log.read_text().splitlines() if "Traceback" in it or "error parsing" in it] == [], log


@pytest.mark.parametrize(
    ("source", "address", "port", "answers"),
    [
        ("a", "10.0.1.3", 80, "b"),
        ("a", "10.0.1.3", 81, ""),
        ("a", "10.0.2.2", 81, "c"),
        ("c", "10.0.1.2", 81, "a"),
        ("c", "10.0.1.2", 80, ""),
        ("b", "192.0.2.1", 80, OUTSIDE),
        ("c", "192.0.2.1", 80, ""),
        ("b", "10.0.2.100", 80, "c"),
        ("b", "192.0.2.20", 80, "a"),
        (OUTSIDE, "192.0.2.20", 80, "a"),
        (OUTSIDE, "192.0.2.20", 81, ""),
        (OUTSIDE, "192.0.2.30", 80, ""),
    ],
)
def test_trace_agrees_with_real_packets(cloud, source, address, port, answers):
    if answers:
        assert wait_until(lambda: cloud.fetch(source, address, port), "an answer") == answers
    else:
        assert cloud.fetch(source, address, port) == ""
    words = ["network", "trace", "192.0.2.1" if source == OUTSIDE else source, address, f"tcp/{port}"]
    traced = cloud.on("h1", *PLASMA, *words, "--endpoints", "10.77.0.1:2379")
    assert traced.returncode == (0 if answers else 1), traced
    assert ("OVN's flows agree" in traced.stdout) == (address in ("10.0.1.2", "10.0.1.3", "10.0.2.2")), traced


def test_a_host_admits_only_the_registered_hosts_to_its_tunnel_port(cloud):
    def admitted():
        return set(re.findall(r"\d+\.\d+\.\d+\.\d+", cloud.on("h1", "nft", "list table inet plasma_tunnels").stdout))

    hosts = {host.tunnel_address for host in cloud.settle().hosts.values()}
    wait_until(lambda: admitted() == hosts, "the filter lists the hosts")


def test_an_external_route_cannot_bypass_nat(cloud):
    assert cloud.on(OUTSIDE, "ip", "route", "add", "10.0.1.0/24", "via", "192.0.2.10").returncode == 0
    assert not arrives(cloud, OUTSIDE, "b", "10.0.1.3")
    wait_until(lambda: arrives(cloud, "a", "b", "10.0.1.3"), "it is seen from inside")


def test_projects_with_the_same_subnet_are_isolated_except_at_public_addresses(cloud):
    """The guest c moves to a project, keeps its address, and makes the other project's router its next hop."""
    lines = """create back@shop --subnet 10.0.2.0/24
    port create c@shop --network back@shop --host h3
    router create gw@shop --network back@shop --address 192.0.2.40/24 --via 192.0.2.10
    group create db@shop --member c@shop --allow tcp/22 --allow tcp/80 --allow 'tcp/81 from db'
    floating create www@shop --address 192.0.2.41 --to c@shop""".splitlines()
    with SyncClient(cloud.endpoints, timeout=DEADLINE_S) as client:
        client.put(PROJECTS + "shop", b'{"name": "shop"}')
        client.put(LIMITS + "shop", b'{"uplink_addresses": ["public:192.0.2.40/30"]}')
    for line in lines:
        cloud.enter(f"{line} --no-wait")
    members = cloud.settle().members
    assert members["c@shop"].address == members["c"].address
    try:
        asyncio.run(cloud.site.plug("c", members["c@shop"], "10.0.2.1"))
        wait_until(lambda: cloud.fetch(OUTSIDE, "192.0.2.41", 80) == "c", "its floating address")
        wait_until(lambda: cloud.fetch("c", "192.0.2.20", 80) == "a", "the other's floating address")
        assert cloud.fetch(OUTSIDE, "192.0.2.41", 81) == ""
        assert not arrives(cloud, "c", "b", "10.0.1.3")
        assert not arrives(cloud, "a", "c", "10.0.2.2")
        assert "Address: 10.0.2.2" in cloud.on("c", "busybox", "nslookup", "-type=a", "c.internal", "10.0.2.1").stdout
    finally:
        asyncio.run(cloud.site.plug("c", members["c"], "10.0.2.1"))
        for words in map(str.split, reversed(lines)):
            cloud.enter(" ".join(words[: words.index("create") + 2]).replace("create", "delete") + " --no-wait")
        cloud.settle()
    cloud.carries()


def test_a_guest_cannot_take_another_address_or_reach_its_host(cloud):
    interface = cloud.settle().members["a"].interface
    mac = json.loads(cloud.on("h1", "ip", "-j", "link", "show", interface).stdout)[0]["address"]
    direct = f"ip route add 10.77.0.1 dev eth0; ip neighbour add 10.77.0.1 lladdr {mac} dev eth0"
    assert cloud.on("a", "sh", "-ec", f"ip address add 10.0.1.99/24 dev eth0; {direct}").returncode == 0
    assert not arrives(cloud, "a", "b", "10.0.1.3", "--interface", "10.0.1.99")
    assert not arrives(cloud, "a", "h1", "10.77.0.1")


def test_dhcp_and_dns_work_regardless_of_security_groups(cloud):
    (script := cloud.data / "lease").write_text('#!/bin/sh\necho "$hostname $ip/$mask $router $dns $mtu"\n')
    script.chmod(0o755)
    servers = " ".join(name_servers() or ["10.0.2.1"])
    assert f"c 10.0.2.2/24 10.0.2.1 {servers} 1442" in cloud.on("c", "busybox", "udhcpc", "-qfn", "-s", script).stdout
    for name, address in (("a", "10.0.1.2"), ("inner.internal", "10.0.2.100")):
        assert f"Address: {address}" in cloud.on("c", "busybox", "nslookup", "-type=a", name, "10.0.2.1").stdout


def test_restricted_egress_resolves_vm_names_but_does_not_reach_the_name_server(cloud):
    def lookup(machine, name):
        return cloud.on(machine, "busybox", "nslookup", "-type=a", "-timeout=1", name, "192.0.2.1").stdout

    cloud.enter("set lan --dns 192.0.2.1")  # The network back inherits it.
    try:
        wait_until(lambda: "Address: 10.0.1.2" in lookup("c", "a.internal"), "c resolves a VM's name")
        is_asked = count_packets(cloud, OUTSIDE, "udp dport 53")
        lookup("c", "example.org")
        assert not is_asked()
        wait_until(lambda: lookup("a", "example.org") and is_asked(), "a's query arrives")
    finally:
        cloud.enter("set lan --remove-dns 192.0.2.1")


def test_dns_works_without_a_router_and_after_a_nic_is_recreated(cloud):
    def plug(port, gateway):
        asyncio.run(cloud.site.plug("c", cloud.settle().members[port], gateway))

    cloud.enter("create island --subnet 10.0.9.0/24")
    cloud.enter("port create alone --network island --host h3")
    ask = ("busybox", "nslookup", "-type=a", "-timeout=1", "alone", "10.0.9.1")
    try:
        for _ in range(2):
            plug("alone", "10.0.9.1")
            wait_until(lambda: "Address: 10.0.9.2" in cloud.on("c", *ask).stdout, "its name is known")
    finally:
        plug("c", "10.0.2.1")
    cloud.carries()


def test_an_interface_that_is_down_is_brought_up_when_it_is_attached(cloud):
    assert cloud.on("h3", "ip", "link", "add", "prism-down", "type", "veth", "peer", "name", "its-peer").returncode == 0
    try:
        wait_until(lambda: cloud.on("h3", "ip", "link", "show", "prism-down", "up").stdout, "it is up")
    finally:
        cloud.on("h3", "ip", "link", "del", "prism-down")


def test_the_sender_of_an_oversized_packet_learns_the_mtu(cloud):
    def has_learned_mtu():
        cloud.on(OUTSIDE, "bash", "-c", "head -c 1470 /dev/zero >/dev/udp/192.0.2.20/9")
        return "mtu 1442" in cloud.on(OUTSIDE, "ip", "route", "get", "192.0.2.20").stdout

    wait_until(has_learned_mtu, "the sender knows the MTU")


def test_a_load_balancer_uses_only_healthy_members(cloud):
    def answers():
        return {cloud.fetch(OUTSIDE, "192.0.2.30", 8080) for _ in range(12)}

    wait_until(lambda: answers() == {"a", "b"}, "both answer")
    cloud.web_servers["b", 80].stop()
    wait_until(lambda: all(cloud.fetch(OUTSIDE, "192.0.2.30", 8080) == "a" for _ in range(12)), "only a is asked")
    wait_until(lambda: "a (healthy), b (failing)" in cloud.enter("balancer list").stdout, "the list shows it")
    cloud.web_servers["a", 80].stop()
    wait_until(lambda: "note: balancer shop has no healthy member" in cloud.enter("status").stdout, "it is reported")
    assert "✗ the tcp/80 check fails on a, b" in cloud.enter("trace 192.0.2.1 shop tcp/8080", 1).stdout
    cloud.serve("a", 80)
    cloud.serve("b", 80)
    wait_until(lambda: answers() == {"a", "b"}, "both answer again")


def test_a_trial_change_applies_and_is_reverted_when_its_lease_ends(cloud):
    cloud.enter("group set front-end --remove-allow tcp/22 --trial 10m")
    assert not arrives(cloud, "a", "b", "10.0.1.3")
    cloud.expire(trial_key())
    wait_until(lambda: arrives(cloud, "a", "b", "10.0.1.3"), "SSH is open again")


def test_drift_is_repaired_and_foreign_rows_are_kept(cloud):
    def shown():
        lists = ("lr-nat-list", "gw", "--", "acl-list", "group_db", "--", "acl-list", "lan", "--", "lb-list", "inner")
        return sorted(cloud.nbctl(*lists).splitlines()), cloud.nbctl(
            "--bare", "--columns=name", "find", "logical_switch_port", "enabled=false"
        )

    before, port = shown(), cloud.settle().members["a"].interface
    harm = "lr-nat-del gw -- pg-del group_db -- acl-add lan to-lport 2000 ip drop -- ls-del back"
    harm += f" -- lsp-set-enabled {port} disabled"
    cloud.nbctl(*harm.split(), "--", "ls-add", "mine")
    wait_until(lambda: shown() == before, "it is as before")
    assert "(mine)" in cloud.nbctl("ls-list")
    cloud.carries()


def test_a_stale_controller_transaction_is_refused(cloud):
    async def late():
        database = JsonRpc(cloud.directory("h2") / "nb.sock")
        try:
            seen = await read_northbound(database)
            await asyncio.to_thread(cloud.enter, "group create meanwhile")
            await database.transact(
                "OVN_Northbound", *seen.transaction(NetworkState({}, Topology()), {}, seen.epoch), timeout=DEADLINE_S
            )
        finally:
            database.close()

    with pytest.raises(PreconditionFailed):
        asyncio.run(late())
    assert "(lan)" in cloud.nbctl("ls-list")


def test_an_epoch_from_before_a_store_restore_does_not_block_changes(cloud):
    cloud.nbctl("set", "nb_global", ".", f'external_ids:"{EPOCH}"=999999999')
    cloud.enter("group create restored")
    assert "group_restored" in cloud.nbctl("list", "port_group")


def test_a_new_supervisor_adopts_the_switch_and_restores_its_address(cloud):
    before = [cloud.processes("h1", piece) for piece in ("vswitchd", "conf")]
    asyncio.run(cloud.stop_role("h1", "network"))
    cloud.expire(STATUS + "h1")
    wait_until(lambda: "h1 is not reporting" in cloud.enter("status", None).stdout, "it is missed")
    cloud.carries()
    assert "not yet acknowledged by h1" in cloud.enter("group create unseen", 9).stderr
    cloud.on("h1", "ip", "address", "flush", "dev", "br-tunnel")
    cloud.servers["h1"].allow_restarts()
    cloud.settle()
    cloud.carries()
    assert "10.78.0.1/24" in cloud.on("h1", "ip", "address").stdout
    assert [cloud.processes("h1", piece) for piece in ("vswitchd", "conf")] == before


def test_the_gateway_moves_when_its_uplink_goes_down(cloud):
    first = gateways(cloud.settle(gateways))["gw"]
    cloud.on(first, "ip", "link", "set", "eth2", "down")
    cloud.settle(lambda state: gateways(state).get("gw", first) != first)
    cloud.carries()
    cloud.on(first, "ip", "link", "set", "eth2", "up")


@pytest.mark.release("scenarios")
def test_a_next_hop_that_answers_no_host_moves_nothing_and_a_silent_uplink_does(cloud):
    def remarks(state):
        return " ".join(judge_networks(state).remarks)

    before = cloud.settle(
        lambda state: gateways(state).get("gw") == gateway_order(state, "gw")[0] and not remarks(state)
    )
    first = gateways(before)["gw"]
    asyncio.run(cloud.site.cut_uplink(OUTSIDE))
    cloud.settle(
        lambda state: all("public" in it.silent for it in state.paths.values()) and "no next hop" in remarks(state)
    )
    asyncio.run(cloud.site.cut_data(()))
    after = cloud.settle(lambda state: all("public" in it.responders for it in state.paths.values()))
    assert after.revision == before.revision, "no host has changed its record"
    asyncio.run(cloud.site.cut_uplink(first))
    try:
        state = cloud.settle(lambda state: gateways(state).get("gw", first) != first)
        assert f"the uplink public of {first} carries no packets" in remarks(state)
        cloud.carries()
    finally:
        asyncio.run(cloud.site.cut_data(()))
    cloud.settle(lambda state: gateways(state).get("gw") == first)


@pytest.mark.release("scenarios")
def test_only_the_host_whose_tunnel_link_is_silent_asks_for_its_vms_to_move(cloud):
    def reporters():
        with SyncClient(cloud.endpoints, timeout=DEADLINE_S) as client:
            reports = decode_reports(client.get(CONDITIONS, prefix=True))
        return [(host, it.subject) for host, sources in reports.items() for it in sources.get("network", ())]

    asyncio.run(cloud.site.cut_data([*both("h2", "h1"), *both("h2", "h3")]))
    try:
        assert wait_until(reporters, "a condition") == [("h2", "br-int")]
        wait_until(lambda: "h2 reaches no other host" in cloud.enter("status", None).stdout, "the status says so")
    finally:
        asyncio.run(cloud.site.cut_data(()))
    wait_until(lambda: not reporters(), "the condition ends")
    cloud.carries()


@pytest.mark.release("scenarios")
def test_a_network_carries_jumbo_frames_once_all_tunnel_links_do(cloud):
    def has_arrived():
        cloud.on("a", "bash", "-c", "head -c 8900 /dev/zero >/dev/udp/10.0.1.3/9")
        return received()

    assert "needs 9000 on the tunnel link of every host" in cloud.enter("set lan --mtu 8942", None).stderr
    for host in GUESTS:
        cloud.shell(host, "ip link set eth1 mtu 9000")
        cloud.site._run(SWITCH, f"ip link set {cloud.site._port(host)}.1 mtu 9000")
    cloud.settle(lambda state: all(host.mtu == 9000 for host in state.hosts.values()))
    cloud.enter("set lan --mtu 8942")
    cloud.enter("group set front-end --allow udp/9")
    for guest in "ab":
        cloud.shell(guest, "ip link set eth0 mtu 8942")
    received = count_packets(cloud, "b", "udp dport 9")
    wait_until(has_arrived, "a jumbo frame arrives")
    for guest in "ab":
        cloud.shell(guest, "ip link set eth0 mtu 1442")
    cloud.enter("set lan --mtu 1442")


def test_hosts_that_lost_their_disks_can_be_replaced(cloud):
    def stop(host):
        assert asyncio.run(cloud.stop_role(host, "network", signal.SIGTERM)) == "exited with status 0"
        assert cloud.running(host, "--pidfile") == ()
        assert "br-int" not in cloud.on(host, "ip", "link").stdout

    def servers():
        words = ("-t", str(cloud.directory("h1") / "sb.ctl"), "cluster/status", "OVN_Southbound")
        return cloud.on("h1", "ovs-appctl", *words).stdout.count(" at tcp:")

    before = cloud.settle().central
    stop("h2")
    shutil.rmtree(cloud.directory("h2"))
    cloud.servers["h2"].allow_restarts()
    assert cloud.settle(lambda state: state.central != before).central.cluster == before.cluster
    cloud.add_host("h4")
    assert "h4" not in cloud.settle(lambda state: "h4" in state.hosts).central.voters
    assert "is still alive" in cloud.enter("remove-host h2", 3).stderr
    stop("h2")
    wait_until(lambda: cloud.enter("remove-host h2", None).exit_code == 0, "it is removed")
    wait_until(lambda: "10.77.0.8:6641" in cloud.enter("status", None).stdout, "h4 has taken its place")
    cloud.servers["h2"].allow_restarts()
    assert "nb" not in cloud.settle().statuses["h2"].pieces
    wait_until(lambda: servers() == 3, "no server of before is left")
    cloud.carries()
    stop("h4")
    wait_until(lambda: cloud.enter("remove-host h4", None).exit_code == 0, "it is removed")
    cloud.enter("rebuild --yes")
    cloud.enter("group create rebuilt --no-wait")
    cloud.settle(lambda state: state.central.cluster not in ("", before.cluster))
    cloud.carries()


@pytest.mark.parametrize(
    ("before", "flags", "words"),
    [
        ("", "", "a loopback --address supports only one host"),
        ("", "--name h1", "is already named h1"),
        ("", "--address 10.77.0.8", "TLS is not configured"),
        ("", "--address 10.77.0.8 --insecure", "needs a dedicated interface for tunnels"),
        ("", "--uplink eth0", "would make that address unreachable"),
        ("", "--uplink eth9", "has no interface 'eth9'"),
        ("mount -t tmpfs none /dev/net;", "", "cannot open /dev/net/tun"),
        ("mount -t tmpfs none /usr/sbin;", "", "apt-get install openvswitch-switch"),
        ("setpriv --bounding-set=-net_admin", "", "the CAP_NET_ADMIN capability"),
    ],
)
def test_a_host_with_unmet_requirements_reports_them_and_starts_nothing(cloud, tmp_path, before, flags, words):
    serve = f"{shlex.join(PLASMA)} network serve --data-dir {tmp_path} --datapath userspace --endpoints 10.77.0.1:2379"
    done = cloud.on("h4", "unshare", "--mount", "sh", "-ec", f"{before} {serve} {flags}")
    assert (done.returncode, words in done.stderr) == (6, True), done.stderr
    assert cloud.running("h4", "--pidfile") == ()
