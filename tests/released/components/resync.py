"""A secondary that crashed during two resyncs, and the cluster's resync rate.

The stage of `early` is complete but not sealed. That of `late` is sealed with a map, and half of it is applied, so its
volume mixes two points in time.
"""

import shutil

from user_machine import wait_for

from . import pools, vms, volumes
from .common import lines, same, sha

OLD, NEW = lines("on both servers", 1 << 20), lines("on the primary", 1 << 19)
WHOLE = NEW + OLD[len(NEW) :]
STOPS_HALFWAY = f"""
import threading
from plasmacloud.vmc.storage.builtin.replication import staged_resync as it
apply, it.LISTED_BLOCKS = it.StagedResync.apply, 1
def stop(self):
    print("stopped at", self._index.name, flush=True)
    threading.Event().wait()
def copy_half(self, index, *, is_recovery):
    volume = self._group.volumes["data"]
    with self._group.lock:
        it._copy_batch(volume, volume.stage, [(0, {len(NEW) // 2})], is_recovery=False)
    self._group.sync()
    stop(self)
it.StagedResync._copy = copy_half
it.StagedResync.apply = lambda self, writer: stop(self) if self._index.name.startswith("early") else apply(self, writer)
"""


def make(cloud):
    cloud.store()
    primary, secondary = cloud.data / "pool-a", cloud.data / "pool-b"
    pools.start(cloud, primary)
    vms.start_vms(cloud, [], cloud.folder / "h1")
    pools.wait_for_level(cloud)
    cloud.run("pool", "resync-rate", "70MiB")
    for name in ("early", "late"):
        vms.create(cloud, "ticker", name, "--disk", 0, "--disk", "1MiB,name=data")
        vms.boot(cloud, name, 1)
        volumes.overwrite(cloud, name, "data", OLD)
    server = pools.start(cloud, secondary)
    vms.wait_for_copies(cloud, 2)
    cloud.stop(server)
    for name in ("early", "late"):
        volumes.overwrite(cloud, name, "data", NEW)
    cloud.run("vm", "stop", "early", "late")
    server = pools.start(cloud, secondary, STOPS_HALFWAY)
    wait_for("both resyncs stop", lambda: server.log.read_text().count("stopped at") >= 2, server)
    cloud.kill(server)
    rate = cloud.json("pool", "resync-rate")
    cloud.shut_down()
    (mixed,) = (path.read_bytes() for path in secondary.glob("disks/late-*@data.raw"))
    same(sha(NEW[: len(NEW) // 2] + OLD[len(NEW) // 2 :]), sha(mixed), ("the half-applied volume",))
    same([2, 1], [len([*secondary.glob(f"disks/*@data.{kind}")]) for kind in ("stage", "stage-map")], ("the stages",))
    return {"rate": rate, "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    alone = cloud.data / "pool-alone"
    shutil.copytree(cloud.data / "store", cloud.folder / "store")
    shutil.copytree(cloud.data / "pool-b", alone)
    copied = {name.replace("pool-b/", "pool-alone/"): time for name, time in expected["modified_ns"].items()}
    pools.put_back(cloud, expected["modified_ns"] | copied)

    cloud.store(cloud.folder / "store")
    same(expected["rate"], cloud.json("pool", "resync-rate"), ("the resync rate",))
    pools.start(cloud, alone)
    vms.start_vms(cloud, [])
    for name, content in (("early", OLD), ("late", WHOLE)):
        wait_for(f"{name} is promoted", lambda name=name: [cloud.run("pool", "promote", name, "--accept-data-loss")])
        data = wait_for(f"{name} is readable", lambda name=name: volumes.read(cloud, name, "--disk", "data"))
        same(sha(content), sha(data), (name, "on the secondary alone"))
    cloud.shut_down()

    cloud.store()
    for name in ("pool-a", "pool-b"):
        pools.start(cloud, cloud.data / name)
    vms.start_vms(cloud, [])
    vms.wait_for_copies(cloud, 2)
    cloud.shut_down()
    found = [sha(path.read_bytes()) for path in cloud.data.glob("pool-[ab]/disks/*@data.raw")]
    same([sha(WHOLE)] * 4, found, ("the replicas after the resyncs",))
    return "alone, the secondary has one point in time of each disk; with the primary, both resyncs finish"
