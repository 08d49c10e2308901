"""Connections that wait in TCP's backoff are reset when their peer answers again, and no others."""

import json
import shutil
import subprocess
import sys

import pytest

from plasmacloud.cluster.links.stalls import Outages, Path, Stall, service_port
from support.wait import DEADLINE_S

N2, N3 = Path("10.0.0.1", "10.0.0.2"), Path("10.0.0.1", "10.0.0.3")
DISK, OTHER_DISK = Stall(N2, 10809, 16.0, b"disk"), Stall(N3, 10809, 16.0, b"other")


def after_silence(ticks: int, *stalls: Stall) -> Outages:
    outages = Outages()
    for _ in range(1 + ticks):  # The first tick only sends the probes.
        assert outages.tick(stalls, ()) == []
    return outages


def test_only_the_connections_of_the_peer_that_has_returned_are_reset():
    outages = after_silence(600, DISK, OTHER_DISK)
    assert outages.tick([DISK, OTHER_DISK], {N2}) == [DISK]
    assert outages.tick([OTHER_DISK], {N3}) == [OTHER_DISK]


@pytest.mark.parametrize(("ticks", "expected"), [(6, []), (7, [DISK])])
def test_an_outage_that_the_storage_servers_may_have_missed_resets_nothing(ticks, expected):
    assert after_silence(ticks, DISK).tick([DISK], {N2}) == expected


def test_packet_loss_or_an_mtu_mismatch_resets_nothing():
    outages = Outages()
    for tick in range(1000):
        assert outages.tick([DISK], {N2} & outages.probes.keys() if tick % 5 == 0 else ()) == []


def test_a_connection_keeps_its_imminent_retransmission_but_does_not_wait_for_another():
    outages, new = after_silence(100, DISK), DISK._replace(handle=b"new")
    assert outages.tick([DISK._replace(wait_s=0.9)], {N2}) == []
    assert outages.tick([DISK, new], ()) == []
    assert outages.tick([DISK, new], {N2}) == [DISK]


def test_an_outage_is_forgotten_once_its_connections_have_recovered():
    outages = after_silence(100, DISK)
    for stalls in ([], [], [DISK]):
        outages.tick(stalls, ())
    assert outages.tick([DISK], {N2}) == []


@pytest.mark.parametrize("connections", [1, 300])
def test_probes_depend_on_the_silent_peers_and_not_on_their_connections(connections):
    stalls = [DISK._replace(handle=b"%d" % number) for number in range(connections)]
    assert after_silence(3, *stalls).probes == {N2: 10809}
    assert after_silence(3).probes == {}


@pytest.mark.parametrize("port", [2379, 2380, 10809, 9001, 7401])
def test_connections_between_machines_count_in_both_directions(port):
    assert service_port(40000, port) == service_port(port, 40000) == port


@pytest.mark.parametrize("port", [7380, 9000, 7400, 3300, 6800])
def test_a_connection_to_another_site_or_to_ceph_counts_but_not_that_of_a_user(port):
    assert (service_port(40000, port), service_port(port, 40000)) == (port, None)


@pytest.mark.parametrize("port", [2379, 7000, 9000])
def test_a_users_connection_is_left_alone_whichever_port_nat_has_given_it(port):
    assert service_port(9000, port) is None


def test_of_qemus_connections_those_to_disks_count_but_not_a_guests_own():
    ports = (10809, 3300, 2379, 9000, 9001)
    assert [service_port(40000, port, is_qemu=True) for port in ports] == [10809, 3300, None, None, None]


@pytest.mark.parametrize("port", [22, 10810, 45000], ids=["ssh", "images", "migration"])
def test_transfers_that_cannot_continue_on_a_new_connection_are_left_alone(port):
    assert service_port(40000, port) is service_port(port, 40000) is None


PROGRAM = """
import contextlib, json, socket, subprocess, time
from plasmacloud.cluster.links import stall_watch, stalls

def run(command):
    subprocess.run(["sh", "-ec", command], check=True)

def connect(host, port):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    if (host, port) not in servers:
        servers[host, port] = socket.create_server((host, port), family=family)
    client = socket.create_connection((host, port))
    return client, servers[host, port].accept()[0]

def is_open(end):
    return end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == bytes([1])

def wait_until(condition):
    while not condition():
        time.sleep(0.05)

run('''ip link set lo up; nft add table inet faults
    nft 'add chain inet faults outage { type filter hook input priority 0; }'
    nft 'add chain inet faults data { type filter hook input priority 0; }' ''')
servers = {}
pairs = {name: connect("127.0.0.1", 10809) for name in ("request", "reply", "idle", "full")}
pairs |= {"ipv6": connect("::1", 2379), "image": connect("127.0.0.1", 10810)}
pairs["full"][0].setblocking(False)
with contextlib.suppress(BlockingIOError):
    while True:
        pairs["full"][0].send(bytes(1 << 16))
time.sleep(0.5)  # Its receiver acknowledges what fits, and closes the window.

# The peer of the full connection stays reachable. Data stays blocked, so that TCP cannot recover before the watch acts.
full = pairs["full"][0].getsockname()[1]
run(f'''nft add rule inet faults outage tcp sport != {full} tcp dport != {full} drop
    nft add rule inet faults data tcp sport != {full} tcp dport != {full} meta length gt 500 drop''')
watch = stall_watch.StallWatch()
watch.start()
for end in (pairs["request"][0], pairs["reply"][1], pairs["ipv6"][0], pairs["image"][0]):
    end.send(bytes(1000))
wait_until(lambda: sum(ticks > stalls.SILENT_TICKS for ticks in watch._outages._silent_ticks.values()) == 2)
during = [name for name, ends in pairs.items() if all(map(is_open, ends))]
run("nft flush chain inet faults outage")
wait_until(lambda: not any(is_open(end) for name in ("request", "reply", "ipv6") for end in pairs[name]))
print(json.dumps([during, [name for name, ends in pairs.items() if all(map(is_open, ends))]]))
"""


def test_the_kernel_resets_both_ends_after_the_outage_and_spares_idle_and_full_connections():
    alone = ["unshare", "--user", "--map-root-user", "--net"]
    if not shutil.which("nft") or subprocess.run([*alone, "true"], capture_output=True, check=False).returncode:
        pytest.skip("there are no network namespaces here, or there is no `nft`")
    during, after = json.loads(subprocess.check_output([*alone, sys.executable, "-c", PROGRAM], timeout=DEADLINE_S))
    assert during == ["request", "reply", "idle", "full", "ipv6", "image"]
    assert after == ["idle", "full", "image"]
