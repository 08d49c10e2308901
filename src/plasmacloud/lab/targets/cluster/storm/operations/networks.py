"""Operations on networks and the other resources of the topology. They test its records, and send no packets."""

from typing import Any, Final

from plasmacloud.lab.targets.cluster.storm.deployment import SECOND_SITE
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, demand, insist
from plasmacloud.lab.targets.cluster.storm.operations.vms import OVN_NETWORK, ensure_stopped, leave_ovn
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

_EDGE: Final[dict[str, tuple[str, str, dict[str, Any]]]] = {
    # kind: its path, and the name and settings of a resource that depends only on the earlier ones
    "network": ("networks", "edge", {"subnet": "10.20.0.0/24", "backend": "ovn"}),
    "router": ("routers", "gateway", {"networks": ["edge"], "address": "192.0.2.10/24", "via": "192.0.2.1"}),
    "port": ("ports", "box", {"network": "edge", "host": "h1"}),
    "group": ("security-groups", "boxes", {"members": ["box"], "allow": ["tcp/22"]}),
    "floating": ("floating-addresses", "www", {"address": "192.0.2.20", "to": "box"}),
    "balancer": ("load-balancers", "front", {"address": "192.0.2.30", "port": 443, "members": ["box"]}),
}


def _in_project(name: str, vm: str) -> str:
    return name + "".join(vm.partition("@")[1:])


async def _create_vm_network(storm: Storm, network: str, settings: dict[str, str]) -> None:
    """Create a network for VMs, which their standbys also need at the second site."""
    if storm.is_replicated:
        await demand(storm, f"PUT /v1/networks/{network}", settings, to=SECOND_SITE)
    await change(storm, f"PUT /v1/networks/{network}", settings, {f"network/{network}": True})


async def delete_resources(storm: Storm, suffix: str = "") -> None:
    """Delete all resources whose names end with ``suffix``."""
    for kind, (path, _, _) in reversed(_EDGE.items()):
        for name in storm.facts.names(kind):
            if name.endswith(suffix):
                members = [key for key in storm.facts if key.endswith(f"/{kind}/{name}")]
                await change(
                    storm, f"DELETE /v1/{path}/{name}?trial=0", None, dict.fromkeys([f"{kind}/{name}", *members])
                )


@operation()
async def join_or_leave_network(storm: Storm, step: Step) -> None:
    await leave_ovn(storm, step.vm)
    network, key = _in_project("lan", step.vm), f"vm/{step.vm}/network"
    if f"network/{network}" not in storm.facts:
        settings = {"subnet": "10.10.0.0/24", "backend": "socket"}
        await _create_vm_network(storm, network, settings)
    wanted = "lan" if storm.facts[key] == "none" else "none"
    await change(storm, f"PATCH /v1/vms/{step.vm}", {"network": wanted}, {key: wanted})


@operation()
async def join_security_group(storm: Storm, step: Step) -> None:
    group, network = _in_project("ssh", step.vm), _in_project(OVN_NETWORK, step.vm)
    await ensure_stopped(storm, step)
    settings = {"subnet": "10.30.0.0/24", "backend": "ovn"}
    await _create_vm_network(storm, network, settings)
    await change(storm, f"PATCH /v1/vms/{step.vm}", {"network": OVN_NETWORK}, {f"vm/{step.vm}/network": OVN_NETWORK})
    members = {step.vm, *(key.split("/")[1] for key in storm.facts if key.endswith(f"/group/{group}"))}
    effects = {f"vm/{step.vm}/group/{group}": True, f"group/{group}": True}
    body = {"members": sorted(members), "allow": ["tcp/22"]}
    await change(storm, f"PUT /v1/security-groups/{group}?trial=0", body, effects)


@operation(
    *(f"{method} /v1/{path}/{{name}}" for path, _, _ in _EDGE.values() for method in ("PUT", "PATCH", "DELETE")),
    "PUT /v1/topology",
    "POST /v1/topology/edits",
)
async def recreate_topology(storm: Storm, step: Step) -> None:
    """Delete one resource of each kind, and create them again one by one or atomically."""
    for kind, (path, name, _) in reversed(_EDGE.items()):
        if f"{kind}/{name}" in storm.facts:
            await change(storm, f"DELETE /v1/{path}/{name}?trial=0", None, {f"{kind}/{name}": None})
    resources = {kind: {name: settings} for kind, (_, name, settings) in _EDGE.items()}
    effects = {f"{kind}/{name}": True for kind, (_, name, _) in _EDGE.items()}
    match step.pick("singly", "edit", "replace"):
        case "singly":
            for kind, (path, name, settings) in _EDGE.items():
                await change(storm, f"PUT /v1/{path}/{name}?trial=0", settings, {f"{kind}/{name}": True})
        case "edit":
            await change(storm, "POST /v1/topology/edits?trial=0", {"before": {}, "after": resources}, effects)
        case _:
            current = await storm.get("/v1/topology")
            merged = {kind: current.get(kind, {}) | added for kind, added in resources.items()}
            await change(storm, "PUT /v1/topology?trial=0", merged, effects)
    for path, name, settings in _EDGE.values():
        response = await insist(storm, f"PATCH /v1/{path}/{name}?trial=0", dict([*settings.items()][-1:]))
        changed = response.json["differences"] if response.is_complete else []
        storm.journal.check("truth/patch", f"a patch that repeats a setting has changed {changed}" if changed else "")


@operation()
async def share_address_on_dual_stack_network(storm: Storm, step: Step) -> None:
    """Create a shared address, and add IPv6 to its network or remove it."""
    network = {"subnet": "10.40.0.0/24", "backend": "ovn", "subnet6": step.pick("fd00:40::/64", "")}
    await change(storm, "PUT /v1/networks/dual?trial=0", network, {"network/dual": True})
    await change(storm, "PUT /v1/routers/dual?trial=0", {"networks": ["dual"]}, {"router/dual": True})
    port = {"network": "dual", "members": ["primary", "standby"]}
    await change(storm, "PUT /v1/ports/vip?trial=0", port, {"port/vip": True})
