"""Host tags, VMs with host rules, notes and deletion protection, and a topology with IPv6 and a shared address."""

import tomllib

from user_machine import Wrong, wait_for

from . import vms, volumes
from .common import WITHIN, call, pick, same

NOTES = "Owner: Zoë\nRestart only at night ✓"
NETWORKS = """
network.office = { subnet = "10.8.0.0/24", subnet6 = "2001:db8:1::/64", backend = "ovn" }
group.web = { members = ["web1", "web2"], allow = ["tcp/443 from ::/0", "vrrp from web"] }
port.vip = { network = "office", address = "10.8.0.100", members = ["web1", "web2"] }
floating.site = { address = "192.0.2.21", to = "vip" }

[router.gw]
networks = ["office"]
address = "192.0.2.10/24"
via = "192.0.2.1"
address6 = "2001:db8::10/64"
via6 = "2001:db8::1"
uplink = "outside"
"""


def start(cloud):
    return vms.start_vms(cloud, [cloud.data / "pool"], cloud.data / "h1")


def look(cloud, api):
    return {
        "vms": [pick(vm, "name", "uuid", "spec") for vm in call("GET", f"{api}/v1/vms")],
        "vm export": tomllib.loads(cloud.run("vm", "export")),
        "network export": tomllib.loads(cloud.run("network", "export")),
        "nics": cloud.json("vm", "nic", "list", "web1"),
        "host tags": call("GET", f"{api}/v1/hosts/h1")["tags"],
    }


def make(cloud):
    cloud.store()
    api = start(cloud)
    wait_for("the level rises", lambda: cloud.json("cluster", "level")["release"] == cloud.release)
    cloud.run("host", "set", "h1", "--tags", "licensed,ssd,gpu")
    cloud.run("network", "apply", cloud.file("networks.toml", NETWORKS), "--no-wait")
    for name in ("web1", "web2"):
        vms.create(cloud, "ticker", name, "--network", "office", "--prefer-hosts", "tag:ssd,h1", "--stopped")
    vms.create(cloud, "ticker", "db", "--hosts", "tag:licensed", "--notes", NOTES, "--deletion-protection")
    vms.boot(cloud, "db", 1)
    cloud.run("vm", "stop", "db")
    vms.create(cloud, "ticker", "elsewhere", "--hosts", "tag:gpu", "--stopped")
    cloud.run("host", "set", "h1", "--tags", "licensed,ssd")
    expected = {"seen": look(cloud, api), "root": vms.describe_disk(volumes.read(cloud, "db"))}
    cloud.shut_down()
    vms.remove_logs(cloud)
    return expected


def check(cloud, expected):
    cloud.store()
    api = start(cloud)
    same(expected["seen"], look(cloud, api))
    if cloud.attempt("vm", "delete", "db", "--yes")[0] == 0:
        raise Wrong("a protected VM is deleted")
    if cloud.attempt("vm", "start", "elsewhere", "--within", "5s")[0] == 0:
        raise Wrong("a VM starts outside its required hosts")
    cloud.run("vm", "start", "db", "--within", WITHIN)
    vms.goes_on(cloud, "db", expected["root"])
    cloud.run("network", "create", "lan", "--subnet", "10.7.0.0/24", "--backend", "socket", "--no-wait")
    same(
        expected["seen"]["network export"],
        tomllib.loads(cloud.run("network", "export")),
        ("the topology after a change",),
    )
    cloud.shut_down()
    return "host rules, notes and deletion protection apply; IPv6 and a shared address survive a change of the topology"
