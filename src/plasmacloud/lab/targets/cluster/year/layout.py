"""The monthly check that the cluster has spread every group and evened out the load by itself."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from plasmacloud.lab.targets.cluster.year.state import Year

_TOLERANCE: Final = 0.1
_VCPUS_PER_CPU: Final = 4
_VM_OVERHEAD_MIB: Final = 128


async def require_layout(year: Year) -> None:
    """Wait until automatic repair has finished. Raises `RoundFailed`."""

    async def problem() -> str:
        vms = await year.storm.api.get("/v1/vms")
        if moving := [vm["name"] for vm in vms if vm["status"]["state"] in ("migrating", "fencing", "starting")]:
            return f"these VMs are still moving: {', '.join(moving)}"
        return layout_problem(await year.storm.api.get("/v1/hosts"), {vm["name"]: vm["spec"] for vm in vms})

    await year.storm.require("healing/layout", problem, 2 * year.storm.deadline_s)


def layout_problem(hosts: Sequence[Any], specs: Mapping[str, Any]) -> str:
    """Name a group that shares a host, or a VM whose move would even out the load. No group exceeds the hosts."""
    groups = {host["name"]: [specs[vm]["spread"] for vm in host["vms"] if specs[vm]["spread"]] for host in hosts}
    for host in hosts:
        if host["state"] != "ready":
            return f"{host['name']} is {host['state']}"
        if shared := [group for group in groups[host["name"]] if groups[host["name"]].count(group) > 1]:
            return f"{host['name']} has several VMs of the group {shared[0]}"
    emptiest, fullest = min(hosts, key=_load), max(hosts, key=_load)
    gap = _load(fullest) - _load(emptiest)
    for vm in fullest["vms"] if gap > _TOLERANCE else ():
        size = specs[vm]["cpus"], specs[vm]["memory_mib"] + _VM_OVERHEAD_MIB
        if (
            specs[vm]["spread"] not in groups[emptiest["name"]]
            and _share(fullest, *size) + _share(emptiest, *size) <= gap
        ):
            return f"{fullest['name']} is {gap:.0%} fuller than {emptiest['name']}, which could take {vm}"
    return ""


def _load(host: Any) -> float:
    return _share(host, host["cpus_taken"], host["memory_taken_mib"])


def _share(host: Any, cpus: int, memory_mib: int) -> float:
    return float(max(cpus / (host["cpus"] * _VCPUS_PER_CPU), memory_mib / host["memory_mib"]))
