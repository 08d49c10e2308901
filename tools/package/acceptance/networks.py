"""The steps that follow docs/cluster/vm-networks.md with Linux guests."""

import contextlib
import functools
import itertools
import os
import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tools.package.acceptance.cluster import Cluster, expect
from tools.package.acceptance.machines import REMOTE_SERVER, UPSTREAM_ROUTER, Failed, Machine, wait_for
from tools.package.acceptance.name_server import OUTSIDE_NAME, name_server

_ROUTER, _FLOATING = "192.0.2.10", "192.0.2.20"
_ECHO_PORT = 7000
_MTU = 1442
_HEADERS = 28
"""The bytes of an IPv4 and an ICMP header."""
_BLOCK = 64 * 1024


def _add_network_role(machine: Machine) -> None:
    """Configure and start the network role."""
    table = f'[network]\ntunnel-interface = "eth1"\ntunnel-address = "10.1.0.{machine.number}/24"\nuplink = ["eth2"]'
    machine.run(f"cat >>/etc/plasma/server.toml <<END\n\n{table}\nEND\nplasma server --reload")


def set_up_networks(cluster: Cluster) -> None:
    """Set up OVN, a network with two VMs, a router, a security group and a floating address."""
    first = cluster.first
    for machine in cluster.machines:
        _add_network_role(machine)
    first.retry("plasma network status", "any one host may die")
    cluster.wait_until_ready()
    first.run("plasma image import /mnt/nas/web.img --as web")
    first.run(f"plasma network create lan --subnet 10.10.0.0/24 --dns {REMOTE_SERVER}")
    for vm in ("web1", "web2"):
        first.run(f"plasma vm create web {vm} --memory 128MiB --network lan --spread web")
    first.run(f"plasma network router create gw --network lan --address {_ROUTER}/24 --via {UPSTREAM_ROUTER}")
    allowed = f"--allow tcp/22 --allow tcp/80 --allow tcp/{_ECHO_PORT} --allow icmp"
    first.run(f"plasma network group create web --member web1 {allowed}")
    first.run(f"plasma network floating create www --address {_FLOATING} --to web1")
    first.run("plasma network list")


@name_server()
def check_networks(cluster: Cluster) -> None:
    """Check DHCP, DNS, NAT, the floating address, large packets, and migrations under TCP load."""
    first = cluster.first
    if cluster.host_of("web1") is cluster.host_of("web2"):  # Their traffic would use no tunnel.
        first.run("plasma vm migrate web2 --within 5m")
    for vm, address in (("web1", "10.10.0.2"), ("web2", "10.10.0.3")):
        wait_for(f"the shell of {vm}", functools.partial(first.in_guest, vm, "hostname", 10))
        first.retry(f"plasma vm console {vm} --log | grep 'lease of'", address)
        expect(f"mtu {_MTU}" in first.in_guest(vm, "ip address show eth0"), f"{vm} has not received its MTU")
    _check_names(first)
    _check_nat(first, "web2", _ROUTER)
    _check_nat(first, "web1", _FLOATING)
    first.run("plasma network trace web2 web1 tcp/8080", check=False)
    for size in (_MTU - _HEADERS, 4000):
        first.in_guest("web2", f"ping -c 2 -W 10 -s {size} web1")
        first.in_guest("web2", f"ping -c 3 -W 10 -s {size} {REMOTE_SERVER}")
    _migrate_under_load(cluster)
    first.run("plasma network status")
    first.run("plasma vm delete web2 --force")


def expect_floating_address(cluster: Cluster) -> None:
    """Check that web1 answers from outside, if the networks have been set up."""
    if "web1" in cluster.first.read("plasma vm list"):
        wait_for("web1 to answer at its floating address", lambda: _ping(_MTU)[0] == 0)
        print(f"outside: web1 answers at {_FLOATING}\n")


def _check_names(machine: Machine) -> None:
    """Resolve a VM's name and an outside name. The IPv6 query for a VM needs an answer too, or lookups time out."""
    expect("10.10.0.2" in machine.in_guest("web2", "nslookup -type=a web1.internal"), "DNS gave another address")
    answer = machine.in_guest("web2", "nslookup -type=aaaa web1.internal; true")
    expect("NXDOMAIN" in answer, "the IPv6 query for a VM was not answered")
    machine.in_guest("web2", f"ping -c 1 -W 10 {OUTSIDE_NAME}")
    expect("web1" in machine.in_guest("web2", "time wget -qO- http://web1/"), "another VM has answered")


def _check_nat(machine: Machine, vm: str, source: str) -> None:
    """Download 1 MiB from outside, and check the source address that the server sees."""
    with socket.create_server((REMOTE_SERVER, 0)) as server, ThreadPoolExecutor(1) as threads:
        server.settimeout(60)

        def serve() -> str:
            connection, (peer, _) = server.accept()
            with connection:
                connection.settimeout(60)
                connection.sendall(bytes(1 << 20))
            return str(peer)

        seen = threads.submit(serve)
        received = machine.in_guest(vm, f"nc {REMOTE_SERVER} {server.getsockname()[1]} | wc -c")
        expect(str(1 << 20) in received, f"{vm} has not received the whole download")
        print(f"outside: {vm} connected from {seen.result()}\n")
        expect(seen.result() == source, f"the source address should be {source}")


def _migrate_under_load(cluster: Cluster) -> None:
    """Move web1 to each host in turn, while one connection from outside and one from web2 are busy."""
    first = cluster.first
    first.in_guest("web2", f"(while :; do seq 2000; usleep 200000; done | nc web1 {_ECHO_PORT} >/echoed &)")
    first.in_guest("web2", "until [ -s /echoed ]; do sleep 1; done")
    home = cluster.host_of("web1")
    with _echo_load() as times:
        for target in (*cluster.others(home), home):
            first.run(f"plasma vm migrate web1 --to {target.name} --within 5m")
            count = len(times)
            wait_for("the connection from outside to continue", lambda count=count: len(times) > count + 5, 60, 0.2)
            _check_path_mtu()
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(times))
    print(
        f"outside: one connection echoed {len(times) * _BLOCK >> 20} MiB; its longest round trip took {gap_s:.2f} s\n"
    )
    first.in_guest("web2", "a=$(wc -c </echoed); sleep 5; b=$(wc -c </echoed); echo $a $b; [ $b -gt $a ]")
    first.in_guest("web2", "kill $(ps | awk '/nc web[1]/ {print $1}')")


@contextlib.contextmanager
def _echo_load() -> Iterator[list[float]]:
    """Echo random blocks through the floating address, and yield the times at which they came back intact."""
    times: list[float] = []
    stop = threading.Event()

    def echo() -> None:
        with socket.create_connection((_FLOATING, _ECHO_PORT), timeout=60) as link, link.makefile("rb") as replies:
            while not stop.wait(0.05):
                link.sendall(block := os.urandom(_BLOCK))
                expect(replies.read(_BLOCK) == block, "the echo differs from what was sent")
                times.append(time.monotonic())

    with ThreadPoolExecutor(1) as threads:
        load = threads.submit(echo)
        try:
            wait_for("the first echo through the floating address", lambda: times, 60, 0.2)
            yield times
        finally:
            stop.set()
            load.result()


def _check_path_mtu() -> None:
    """Check from outside that a packet of the network's MTU passes, and that a larger one is refused by ICMP."""
    expect(_ping(_MTU)[0] == 0, f"a packet of {_MTU} bytes was refused")
    kind, mtu = _ping(1500)
    print(f"outside: {_MTU} bytes pass; for 1500 bytes the answer is ICMP type {kind} with MTU {mtu}\n")
    expect((kind, mtu) == (3, _MTU), "path MTU discovery does not work")


def _ping(size: int) -> tuple[int, int]:
    """Send an echo request that must not be fragmented. Return the answer's ICMP type and its next-hop MTU field."""
    ip_mtu_discover, ignore_known_path_mtu = 10, 3
    identifier = 1  # The userspace switch's connection tracker drops echo requests with the identifier 0.
    checksum = 0xFFFF - 0x0800 - identifier
    request = struct.pack("!BBHH", 8, 0, checksum, identifier).ljust(size - 20, b"\0")
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as raw:
        raw.setsockopt(socket.IPPROTO_IP, ip_mtu_discover, ignore_known_path_mtu)
        raw.settimeout(5)
        for _ in range(3):
            raw.sendto(request, (_FLOATING, 0))
            with contextlib.suppress(TimeoutError):
                kind, mtu = struct.unpack_from("!B5xH", raw.recv(2048), 20)
                return kind, mtu
    raise Failed(f"no answer from outside to a packet of {size} bytes")
