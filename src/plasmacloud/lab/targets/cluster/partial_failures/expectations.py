"""What the cluster must do about a fault. Each function returns what is still wrong, or an empty string."""

from plasmacloud.lab.targets.cluster.partial_failures.scene import UEFI_VM, Scene
from plasmacloud.lab.targets.cluster.storm.deployment import BRIDGE
from plasmacloud.lab.targets.cluster.storm.faults.machines import has_valid_certificate
from plasmacloud.lab.targets.cluster.storm.inventory import machines_in_sync, read_replicas
from plasmacloud.lab.targets.cluster.storm.operations.vms import create_vm
from plasmacloud.lab.targets.cluster.storm.schedule import Step

PLAIN_VM = 200
"""The variant of `create_vm` that has one volume and two replicas."""
_WITHOUT_WAITING = 1


async def warns(scene: Scene) -> str:
    return f"the status is green: {scene.status['sentence']}" if scene.status["may_die"] else ""


async def is_evacuated(scene: Scene) -> str:
    vms = [vm["name"] for vm in await scene.storm.api.get("/v1/vms") if vm["status"]["host"] == scene.machine]
    return f"{scene.machine} still has {', '.join(vms)}" if vms else ""


async def is_avoided(scene: Scene) -> str:
    """Launch so many VMs that a healthy machine would get one. None of them may be assigned to it."""
    storm = scene.storm
    if not scene.new_vms:
        count = len(storm.deployment.names) if await is_evacuated(scene) else 1
        scene.new_vms = tuple(f"new{number}" for number in range(1, count + 1))
    for vm in scene.new_vms:
        if vm not in storm.disks:
            # One request can time out at the machine's store member, which the API then avoids.
            await create_vm(storm, Step(1, "launch", vm, variant=PLAIN_VM + _WITHOUT_WAITING), attempts=2)
        hosts = {owner["host"] for owner in await storm.api.versions("owners", vm)}
        if scene.machine in hosts or not any(hosts):
            return f"a new VM was assigned to {scene.machine if any(hosts) else 'no host'}"
    return ""


async def has_no_primaries(scene: Scene) -> str:
    disks = [it.disk for it in (await read_replicas(scene.storm.api)).values() if it.machines[0] == scene.machine]
    return f"{scene.machine} still has the primary replica of {', '.join(disks)}" if disks else ""


async def never_had_the_only_replica(scene: Scene) -> str:
    for disk, earlier in scene.disk_versions.items():
        if (scene.machine,) in map(machines_in_sync, (await scene.storm.api.versions("copies", disk))[earlier:]):
            return f"{scene.machine} had the only current replica of {disk} for a time"
    return ""


async def restarts_the_storage_server(scene: Scene) -> str:
    pid = scene.storm.deployment.servers[scene.machine].role_pid("pool")
    return "the frozen storage server was not replaced" if pid in (None, scene.pool_pid) else ""


async def is_a_member(scene: Scene) -> str:
    if not has_valid_certificate(scene.storm, scene.machine):
        return f"the certificate of {scene.machine} is not valid"
    problems = scene.storm.deployment.servers[scene.machine].problems()
    has_lease = scene.machine in await scene.storm.api.records("alive")
    return "; ".join(problems) if has_lease else f"the host {scene.machine} is lost"


async def is_on_probation(scene: Scene) -> str:
    return "" if scene.find_statement(("{machine}", "probation")) else f"{scene.machine} is not on probation"


async def keeps_the_guest(scene: Scene) -> str:
    boots = scene.storm.consoles.guest(scene.storm.disks[scene.vm].uuid).boots
    return f"{scene.vm} was restarted" if len(boots) > 1 else ""


async def is_on_its_bridge(scene: Scene) -> str:
    vm = await scene.storm.api.get(f"/v1/vms/{scene.vm}")
    host = vm["status"]["host"] or scene.host
    ports = await scene.storm.deployment.machines.shell(host, f"ip -oneline link show master {BRIDGE} up")
    return "" if vm["uuid"][:8] in ports else f"{scene.vm} is not attached to {BRIDGE} on {host}"


async def blames_no_member(scene: Scene) -> str:
    """Ask at one end of a broken pair, from where the healthy store member at the other end looks dead."""
    _, output = await scene.storm.plasma("-o", "json", "status", on=scene.machine)
    if '"advice"' not in output:
        return f"`plasma status` fails on {scene.machine}: {output.strip()[-200:]}"
    return f"on {scene.machine}, the status advises replacing a healthy store member" if "replace it" in output else ""


async def advises_no_migration(scene: Scene) -> str:
    commands = [it["command"] for it in scene.status["advice"] if f"migrate {UEFI_VM}" in it["command"]]
    return f"the status advises `{commands[0]}`, although that host has no firmware" if commands else ""
