"""Keeps every VM of a round replicated to the second site, as an operator would, and compares the standbys."""

from functools import partial
from typing import Any

from plasmacloud.guests.scribe import read_log
from plasmacloud.lab.targets.cluster.storm.audit import download
from plasmacloud.lab.targets.cluster.storm.deployment import SECOND_SITE
from plasmacloud.lab.targets.cluster.storm.inventory import read_replicas
from plasmacloud.lab.targets.cluster.storm.model.disks import VOLUMES, Capture, between, mismatch
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, demand, insist, send
from plasmacloud.lab.targets.cluster.storm.schedule import PROJECT
from plasmacloud.lab.targets.cluster.storm.state import Storm


async def site_item(storm: Storm, vm: str, at: str = "") -> dict[str, Any]:
    """Return a VM's line of `plasma site status`, by default at the first site."""
    items = (await storm.get("/v1/site", to=at))["items"]
    absent = {"role": "", "problem": "it is not replicated"}
    return next((item for item in items if (item["kind"], item["name"]) == ("vm", vm)), absent)


async def audit_standbys(storm: Storm) -> dict[str, Capture]:
    """Require that the standbys catch up after the faults, and return the states that they have at least reached.

    Raises `RoundFailed`.
    """
    await prepare_second_site(storm)
    replicas, reached = await storm.read(lambda: read_replicas(storm.api)), {}
    for vm, disk in storm.disks.items():
        if disk.uuid in replicas:  # A VM that has never run may have no disk yet.
            reached[vm] = {name: it for name, it in storm.capture(vm).items() if replicas[disk.uuid].sizes.get(name)}
    if new := sorted(reached.keys() & (await storm.get("/v1/site"))["unreplicated_vms"]):
        await demand(storm, "POST /v1/site/add", {"vms": new})
    for vm, capture in reached.items():
        await storm.require("healing/standby", partial(_standby_problem, storm, vm, capture))
    return reached


async def prepare_second_site(storm: Storm) -> None:
    """Pair the sites, and delete the standbys of deleted VMs. The others must follow their VMs' names."""
    if not (await storm.get("/v1/site"))["settings"]["paired"]:
        await insist(storm, f"PUT /v1/projects/{PROJECT}", {}, role="identity", to=SECOND_SITE)
        token = (await demand(storm, "POST /v1/site/token", {})).json
        await demand(storm, "POST /v1/site/pair", token, to=SECOND_SITE)
    for vm in await storm.get("/v1/vms", to=SECOND_SITE):
        if all(disk.uuid != vm["uuid"] for disk in storm.disks.values()):
            await _lift_protection(storm, vm["name"])
            await insist(storm, f"DELETE /v1/vms/{vm['name']}?force=true&purge=true&{WAIT}", to=SECOND_SITE)


async def _lift_protection(storm: Storm, vm: str) -> None:
    """A standby keeps its deletion protection if its source is deleted before the next round."""
    await send(storm, f"PATCH /v1/vms/{vm}", {"deletion_protection": False}, to=SECOND_SITE)


async def _standby_problem(storm: Storm, vm: str, since: Capture) -> str:
    item = await site_item(storm, vm)
    if "from an earlier source" in item["problem"] or "is retired" in item["problem"]:
        await _lift_protection(storm, vm)
        await send(storm, "POST /v1/site/demote", {"vms": [vm]}, to=SECOND_SITE)
    if item["problem"]:
        return f"{vm}: {item['problem']}"
    for name in since:
        content = await download(storm, vm, name, at=SECOND_SITE)
        spans = between(since, storm.capture(vm))[name]
        try:
            problem = mismatch(read_log(VOLUMES.index(name), content, storm.boot_sector), spans)
        except ValueError as error:
            problem = f"is damaged: {error}"
        if problem or len(content) < min(storm.disks[vm].volumes[name].sizes):
            return f"the {name} volume of the standby of {vm} {problem or 'has not grown'}"
    return ""


async def end_replication(storm: Storm) -> None:
    """Unpair the sites, and delete all VMs of the second. Raises `RoundFailed`."""

    async def undeleted() -> str:
        names = [vm["name"] for vm in await storm.get("/v1/vms", to=SECOND_SITE)]
        for name in names:
            await _lift_protection(storm, name)
            await send(storm, f"DELETE /v1/vms/{name}?force=true&purge=true&{WAIT}", to=SECOND_SITE)
        return f"the second site still has {', '.join(names)}" if names else ""

    for at in ("", SECOND_SITE):
        await demand(storm, "DELETE /v1/site/pair", to=at)
    await storm.require("leftovers/undeletable-vm", undeleted)
