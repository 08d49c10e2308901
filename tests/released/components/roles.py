"""Two sites after a disaster. The second has promoted a VM, and the first has not learnt of that and has unsent writes.

The second site also has the retired standby of a deleted VM, and the first has its tombstone.
"""

import shutil

from user_machine import wait_for

from . import pools, vms, volumes
from .common import WITHIN, call, lines, pick, same, sha
from .standby import SENT, UNSENT, Site, run_guest, take_turns

RETIRED = lines("of the deleted VM", 1 << 20)


def roles(site):
    return {item["name"]: item["role"] for item in site.status()["items"]}


def look(site):
    return {
        "settings": site.status()["settings"],
        "roles": roles(site),
        "vms": [pick(vm, "name", "uuid", "spec") for vm in call("GET", f"{site.api}/v1/vms")],
    }


def data_of(site, vm, *flags):
    return sha(wait_for(f"{vm} is readable", lambda: volumes.read(site.cloud, vm, "--disk", "data", *flags)))


def make(cloud):
    with take_turns():
        first, second = (Site(cloud, name, cloud.data / name) for name in "ab")
        for site in (first, second):
            pools.wait_for_level(site.cloud)
        token = wait_for("a token is issued", lambda: first.run("token", "--url", first.api)).strip()
        wait_for("the sites pair", lambda: second.run("pair", token, "--url", second.api, "--network", "front=back"))
        vms.create(
            first.cloud,
            "ticker",
            "db",
            "--disk",
            0,
            "--disk",
            "1MiB,name=data",
            "--network",
            "front",
            "--tag",
            "prod",
            "--stopped",
        )
        root = run_guest(first, 1, SENT)
        vms.create(first.cloud, "ticker", "gone", "--disk", 0, "--disk", "1MiB,name=data")
        volumes.overwrite(first.cloud, "gone", "data", RETIRED)
        first.cloud.run("vm", "stop", "gone", "--force")
        first.run("replicate", "gone", "--tag", "prod")
        for name in ("db", "gone"):
            wait_for("the sites are equal", lambda name=name: first.run("compare", name, "--within", "20s"))
        first.cloud.run("vm", "delete", "gone")
        wait_for("the standby is retired", lambda: roles(second)["gone"] == "retired")
        second.stop()
        run_guest(first, 2, UNSENT)
        seen = {"a": look(first)}
        first.stop()
        second = Site(cloud, "b", cloud.data / "b")
        second.run("promote", "db", "--yes", "--within", WITHIN)
        seen["b"] = look(second)
        second.stop()
    same({"a": {"roles": {"db": "primary"}}, "b": {"roles": {"db": "primary", "gone": "retired"}}}, seen)
    vms.remove_logs(cloud)
    return {"seen": seen, "root": root}


def check(cloud, expected):
    shutil.copytree(cloud.data / "b", cloud.folder / "alone")
    with take_turns():
        alone = Site(cloud, "b", cloud.folder / "alone")
        same(expected["seen"]["b"], look(alone), ("the second site",))
        alone.run("withdraw", "db", "--yes")
        same({"db": "fenced", "gone": "retired"}, roles(alone), ("after a withdrawal",))
        alone.run("promote", "gone", "--yes", "--within", WITHIN)
        same(sha(RETIRED), data_of(alone, "gone"), ("the retired standby",))
        alone.stop()

        first = Site(cloud, "a", cloud.data / "a")
        same(expected["seen"]["a"], look(first), ("the first site",))
        second = Site(cloud, "b", cloud.data / "b")
        wait_for("the first site is fenced", lambda: roles(first)["db"] == "fenced")
        wait_for("the first site is demoted", lambda: [first.run("demote", "db", "--yes")])
        second.compare()
        (snapshot,) = (each["name"] for each in first.cloud.json("vm", "snapshot", "list", "db"))
        same(sha(UNSENT + SENT[len(UNSENT) :]), data_of(first, "db", "--snapshot", snapshot), ("the unsent writes",))
        second.run("switchover", "db", "--yes", "--within", WITHIN)
        first.cloud.run("vm", "start", "db", "--within", WITHIN)
        first.continues(expected["root"], SENT)
        same("front", call("GET", f"{first.api}/v1/vms/db")["spec"]["network"], ("the network after the failback",))
        for site in (first, second):
            site.stop()
    return "a promotion is withdrawn, or fences the first site, which keeps its writes and fails back"
