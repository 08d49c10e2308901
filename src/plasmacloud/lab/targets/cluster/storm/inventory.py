"""Reads what the cluster says about its objects and replicas. All functions raise `Unavailable`."""

from typing import Any, Final, NamedTuple

from plasmacloud.lab.targets.cluster.storm.api import Api
from plasmacloud.lab.targets.cluster.storm.model.disks import ROOT
from plasmacloud.lab.targets.cluster.storm.model.facts import Value

RUNNING, PAUSED, STOPPED = "running", "paused", "stopped"
IMAGE: Final = "scribe"
IMAGE_PREFIX: Final = "storm-"
"""Marks the images that operations create, as opposed to built-in and temporary ones."""


class Replicas(NamedTuple):
    """The replicas of a disk. ``machines`` have those that are called in sync, beginning with the primary."""

    disk: str
    epoch: int
    machines: tuple[str, ...]
    sizes: dict[str, int]
    is_resyncing: bool
    since_ns: int = 0
    """Tells a restored VM's disk from its predecessor. It is 0 in Ceph, where a VM continues with the later disk."""

    def file(self, volume: str) -> str:
        """Return the path of a volume within a pool's directory."""
        return f"disks/{self.disk}.raw" if volume == ROOT else f"disks/{self.disk}@{volume}.raw"


def machine_of(server: str) -> str:
    """Return the machine of a storage server, which is called ``MACHINE-ID`` or, for Ceph, ``POOL.MACHINE``."""
    return server.partition("-")[0].rpartition(".")[2]


def machines_in_sync(record: Any) -> tuple[str, ...]:
    """Return the machines with a current replica according to a disk's record, beginning with the primary."""
    servers = [record["server"], *([record["replica"], *record["others"]] if record["in_sync"] else [])]
    return tuple(map(machine_of, servers))


async def read_replicas(api: Api) -> dict[str, Replicas]:
    """Return the replicas of every disk that has been created, by the UUID of its VM."""
    replicas = {}
    for disk, record in (await api.records("copies")).items():
        if not record["deleted"]:
            sizes = {ROOT: record["size_bytes"], **record["volumes"]}
            joining = record["newcomer" if record["in_sync"] else "replica"]
            machines = machines_in_sync(record)
            since_ns = 0 if record.get("backend") else record.get("since_ns", 0)
            replicas[record["uuid"]] = Replicas(disk, record["epoch"], machines, sizes, bool(joining), since_ns)
    return replicas


def with_replaced_disks(restored: dict[str, Replicas], latest: dict[str, Replicas]) -> set[str]:
    """Return the UUIDs of the VMs in a restored store whose disks no longer exist."""
    disks = {(each.disk, each.since_ns) for each in latest.values()}
    return {uuid for uuid, each in restored.items() if (each.disk, each.since_ns) not in disks}


def wanted_state(vm: Any) -> str:
    """Return the state that was requested for a VM of the API's list."""
    if not vm["spec"] or not vm["spec"]["running"]:
        return STOPPED
    return PAUSED if vm["status"]["reason"] == "paused by the user" else RUNNING


async def read_facts(api: Api) -> dict[str, Value]:
    """Return the cluster's objects and settings in the form of `Facts`."""
    facts: dict[str, Value] = {}
    for vm in await api.get("/v1/vms"):
        key, spec = f"vm/{vm['name']}", vm["spec"]
        facts[key] = wanted_state(vm)
        facts |= {f"{key}/{name}": spec[name] for name in ("replicas", "memory_mib", "network", "cdrom") if spec[name]}
        facts |= {f"{key}/nic/{name}": True for name in spec["nics"]}
        for disk in await api.get(f"/v1/vms/{vm['name']}/disks"):
            facts[f"{key}/disk/{disk['name']}"] = disk["size_bytes"]
            if disk["state"] in ("detached", "detaching"):
                facts[f"{key}/disk/{disk['name']}/detached"] = True
        snapshots = await api.get(f"/v1/vms/{vm['name']}/snapshots")
        facts |= {f"{key}/snapshot/{it['name']}": True for it in snapshots if not it.get("expires_ns")}
    facts |= {f"image/{it['name']}": True for it in await api.get("/v1/images") if it["name"].startswith(IMAGE_PREFIX)}
    topology = await api.get("/v1/topology")
    facts |= {f"{kind}/{name}": True for kind, resources in topology.items() for name in resources}
    for name, group in topology.get("group", {}).items():
        members = (it for it in group.get("members", ()) if it not in topology.get("port", {}))
        facts |= {f"vm/{member}/group/{name}": True for member in members}
    for quota in await api.get("/v1/quotas"):
        if quota["limits"].get("vms"):
            facts[f"project/{quota['project']}/quota"] = quota["limits"]["vms"]
    return facts
