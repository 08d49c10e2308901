"""The cluster's release level with an operator's hold, and the cluster-wide settings that need level 5."""

from user_machine import wait_for

from . import vms
from .common import pick, same


def look(cloud):
    return {
        "level": pick(cloud.json("cluster", "level"), "level", "release", "held"),
        "migration": cloud.json("cluster", "migration", "show"),
    }


def make(cloud):
    cloud.store()
    vms.start_vms(cloud, [cloud.data / "pool"])
    wait_for("the level rises", lambda: cloud.json("cluster", "level")["release"] == cloud.release)
    cloud.run(
        "cluster", "migration", "set", "--bandwidth", "80MiB", "--on-host-stop", "migrate", "--auto-repair", "rules"
    )
    cloud.run("cluster", "level", "--hold")  # Without the hold, a lost level would rise again unnoticed.
    seen = look(cloud)
    cloud.shut_down()
    return {"seen": seen}


def check(cloud, expected):
    cloud.store()
    stored = pick(expected["seen"], "level", "migration")
    same(stored, look(cloud))
    vms.start_vms(cloud, [cloud.data / "pool"])
    cloud.run("cluster", "migration", "set", "--auto-repair", "full")  # The stored level permits this setting.
    changed = {**stored, "migration": {**stored["migration"], "auto_repair": "full"}}
    same(changed, look(cloud), ("after a change",))
    cloud.run("cluster", "level", "--release")
    current = cloud.run("version").split()[1].rpartition(".")[0] + ".0"
    wait_for("the level is that of this release", lambda: cloud.json("cluster", "level")["release"] == current)
    cloud.shut_down()
    return "the level stays held until it is released; migration settings"
