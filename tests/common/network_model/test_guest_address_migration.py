"""A Linux guest configures IPv6 by itself, and keeps its connections through live migrations."""

import asyncio
import shutil
import sys
import time

import pytest
from msgspec.structs import replace
from ovn_hosts import Hosts

from plasmacloud.guests.linux.cache import ensure_image
from plasmacloud.guests.linux.recipes import NETWORK_GUEST
from plasmacloud.lab.targets.prismnet import stream
from plasmacloud.lab.targets.prismnet.machines import GUESTS, OUTSIDE, site_problem
from plasmacloud.lab.targets.vmc.names import STORAGE
from support.cloud import require_qemu
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.release("scenarios"), pytest.mark.timeout(900)]

RANDOM_LINK_LOCAL = "echo 3 >/proc/sys/net/ipv6/conf/eth0/addr_gen_mode\n"
CONFIGURE = """cat >/etc/lease6 <<'END'
#!/bin/sh
[ "$reason" != BOUND6 ] || ip address add "$new_ip6_address/128" dev eth0
END
chmod +x /etc/lease6
until dhclient -6 -sf /etc/lease6 -lf /etc/leases --no-pid eth0; do sleep 1; done
ip address add 10.0.1.100/24 dev eth0
while sleep 1; do nc -w 5 2001:db8::1 7001 -e cat; done &
"""
INIT = NETWORK_GUEST.init.replace("ifconfig eth0 up", f"{RANDOM_LINK_LOCAL}ifconfig eth0 up")
GUEST = replace(
    NETWORK_GUEST,
    name="linux-dual-stack",
    init=INIT.replace("httpd", f"{CONFIGURE}httpd"),
    programs=("isc-dhcp-client/dhclient",),
)
SET_UP = """create lan --subnet 10.0.1.0/24 --subnet6 fd00:1::/64
router create gw --network lan --address 192.0.2.10/24 --address6 2001:db8::10/64
port create a --network lan --host h1
port create vip --network lan --member vm --address 10.0.1.100
group create echo --member vm --allow tcp/7000 --allow 'tcp/7000 from 2001:db8::/64' --allow-out 'tcp/7001 to ::/0'
floating create www --address 192.0.2.20 --to vip"""
FLOWS = (("a", "fd00:1::3"), (OUTSIDE, "fd00:1::3"), (OUTSIDE, "::"), ("a", "10.0.1.100"), (OUTSIDE, "192.0.2.20"))


@pytest.fixture
def cloud(tmp_path):
    require_qemu()
    if problem := site_problem():
        pytest.skip(problem)
    (images := tmp_path / STORAGE / "pool" / "images").mkdir(parents=True)
    shutil.copyfile(ensure_image(recipe=GUEST), images / "linux.raw")
    hosts = Hosts(["a", STORAGE], tmp_path, tmp_path / "logs", tls=False, untimed=True)
    try:
        asyncio.run(hosts.start())
        hosts.settle()
        for line in SET_UP.splitlines():
            hosts.enter(f"{line} --no-wait")
        asyncio.run(hosts.site.plug("a", hosts.settle().members["a"], "10.0.1.1"))
        hosts.shell("a", "ip address add fd00:1::2/64 dev eth0 nodad")
        hosts.shell(OUTSIDE, "ip address add 2001:db8::1/64 dev eth2 nodad; ip route add fd00:1::/64 via 2001:db8::10")
        yield hosts
    finally:
        hosts.close()


def test_connections_over_ipv6_and_a_shared_address_survive_live_migrations(cloud):
    def plasma(*words):
        return asyncio.run(cloud.plasma(*words))

    def silent_since(since_ns):
        lines = {flow: log.read_text().rpartition("\n")[0].splitlines() for flow, log in logs.items()}
        sent = {flow: [int(it.split()[1]) for it in each if it.startswith("echo ")] for flow, each in lines.items()}
        return [flow for flow, times in sent.items() if max(times, default=0) < since_ns]

    def wait_for_echoes():
        now_ns = time.monotonic_ns()
        wait_until(
            lambda: not silent_since(now_ns),
            "every connection carries traffic",
            timeout=2 * DEADLINE_S,
            explain=lambda: f"silent: {silent_since(now_ns)}\n{plasma('vm', 'console', 'vm', '--log')}",
        )

    plasma("vm", "create", "linux", "vm", "--memory", "128MiB", "--network", "lan")
    logs = {(on, to): cloud.spawn(on, to, sys.executable, "-I", stream.__file__, "echo", to) for on, to in FLOWS}
    wait_for_echoes()
    for host in sorted(GUESTS.keys() - {*cloud.settle().members["vm"].hosts}):
        plasma("vm", "migrate", "vm", "--to", host)
        cloud.settle(lambda state, host=host: state.members["vm"].hosts == (host,))
        wait_for_echoes()
