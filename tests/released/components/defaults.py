"""The settings that an operator chose, the record of a lost quorum, and rules for ICMP types and ESP."""

import time
import tomllib

from user_machine import wait_for

from . import pools, vms
from .common import address, call, pick, same

NETWORKS = """
[network.office]
subnet = "10.8.0.0/24"
backend = "ovn"

[group.vpn]
allow = ["icmp/8", "icmp/3/4 from 198.51.100.0/24", "esp"]
"""


def look(cloud):
    return {
        "failover": cloud.json("cluster", "failover", "show"),
        "outages": cloud.json("status", codes=(0, 1))["outages"],
        "network export": tomllib.loads(cloud.run("network", "export")),
    }


def make(cloud):
    peer = address()
    member = cloud.store(peer=peer)
    api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.folder / "h1")
    pools.wait_for_level(cloud)
    cloud.run("cluster", "failover", "set", "--restart-delay", "40s", "--lease", "6s")
    cloud.run("network", "apply", cloud.file("networks.toml", NETWORKS), "--no-wait")
    time.sleep(15)  # The host takes the shorter lease.
    cloud.kill(member)
    time.sleep(15)
    member = cloud.serve(
        "n1", "--data-dir", cloud.data / "store", "--listen-client", cloud.endpoint, "--listen-peer", peer
    )
    cloud.started.insert(0, cloud.started.pop())  # It stops last.
    cloud.ready(member, cloud.url, "/health")
    wait_for("the outage is recorded", lambda: call("GET", f"{api}/v1/status")["outages"])
    seen = look(cloud)
    same("quorum", seen["outages"][-1]["kind"], ("the outage",))
    cloud.shut_down()
    return {"seen": seen}


def check(cloud, expected):
    chosen = pick(expected["seen"], "failover", "outages", "network export")
    cloud.store()
    vms.start_vms(cloud, [cloud.data / "pool"])
    same(chosen, look(cloud))
    cloud.shut_down()
    return "the restart delay, the lease, an outage and rules for ICMP and ESP"
