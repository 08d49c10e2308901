"""Operations on the replication of VMs. Each begins with a current standby, and ends with the VM at the first site."""

import asyncio
import signal
from dataclasses import replace
from typing import Final

from plasmacloud.base import process_tree
from plasmacloud.base.tasks import run_all
from plasmacloud.lab.faults.machine_processes import POOL, STORE
from plasmacloud.lab.targets.cluster.storm.audit import audit_contents, download, judge_content
from plasmacloud.lab.targets.cluster.storm.consoles import RIVAL
from plasmacloud.lab.targets.cluster.storm.deployment import SECOND_SITE
from plasmacloud.lab.targets.cluster.storm.faults.links import cut
from plasmacloud.lab.targets.cluster.storm.healing import BOOT_S, heal
from plasmacloud.lab.targets.cluster.storm.inventory import STOPPED
from plasmacloud.lab.targets.cluster.storm.model.disks import Capture, Disk, Volume, between
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import demand, eventually, insist, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import MIB, ensure_running
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.standbys import audit_standbys, site_item
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.network.base import isolate

_FIRST_SITE: Final = ""


async def _catch_up(storm: Storm, vm: str) -> Capture:
    """Let a VM run in a healed cluster, and return the state that its standby has at least reached."""
    if not storm.is_replicated:
        raise NotApplicable("this round has no second site")
    await ensure_running(storm, vm)
    await heal(storm)
    await audit_contents(storm, [vm])
    return (await audit_standbys(storm))[vm]


async def _expect_role_change(storm: Storm, vm: str) -> None:
    for disk in await storm.get(f"/v1/vms/{vm}/disks", to=SECOND_SITE):
        if disk["size_bytes"] != storm.facts.get(f"vm/{vm}/disk/{disk['name']}"):
            raise NotApplicable("the standby keeps the size of an earlier disk, which the model does not predict")
    storm.causes.started.add(storm.disks[vm].uuid)
    storm.causes.moved.add(storm.disks[vm].uuid)


async def _change_role(storm: Storm, vm: str, verb: str, at: str, old: str, new: str) -> None:
    """Repeat a request while the VM has the ``old`` role at a site, and wait for the ``new`` one."""

    async def problem() -> str:
        item = await site_item(storm, vm, at)
        if item["role"] == old:
            return f"{verb} of {vm}: {await send(storm, f'POST /v1/site/{verb}', {'vms': [vm]}, to=at)}"
        return "" if item["role"] == new else f"{vm} is {item['role']} instead of {new}: {item['problem']}"

    await eventually(storm, f"healing/site-{verb}", problem)


async def _guest_writes(storm: Storm, vm: str, uuid: str, at: str, *, resume: bool = False) -> None:
    since_s = storm.now_s()

    async def silent() -> str:
        if resume:  # After a cold start behind a cut link, the VM waits for an operator.
            await send(storm, "POST /v1/site/resume", {"vms": [vm]}, to=at)
        is_there = (storm.consoles.guest(uuid).host == SECOND_SITE) == (at == SECOND_SITE)
        site = "second" if at else "first"
        return "" if is_there and storm.has_written(uuid, since_s) else f"{vm} writes nothing at the {site} site"

    await eventually(storm, "healing/site-start", silent)


async def _hand_over(storm: Storm, vm: str, source: str, target: str) -> None:
    await _change_role(storm, vm, "switchover", source, "primary", "standby")
    await _guest_writes(storm, vm, storm.disks[vm].uuid, target)
    storm.capture(vm)


@operation("POST /v1/site/switchover", slow=True, staged=True)
async def switch_sites(storm: Storm, step: Step) -> None:
    """Switch over and back, with the faults in either half. The model requires every write at both boots."""
    await _catch_up(storm, step.vm)
    await _expect_role_change(storm, step.vm)
    if step.pick(True, False):
        await storm.release_faults()
    await run_all(_hand_over(storm, step.vm, _FIRST_SITE, SECOND_SITE), _crash_second_site(storm, step))
    await storm.release_faults()
    await _hand_over(storm, step.vm, SECOND_SITE, _FIRST_SITE)


@operation(*(f"POST /v1/site/{verb}" for verb in ("promote", "resume", "withdraw", "demote")), slow=True, staged=True)
async def promote_standby(storm: Storm, step: Step) -> None:
    """Promote behind a cut link while the first site's guest runs, and in some variants withdraw the promotion.

    The site that gives way must be fenced and keep its writes. The other must lose none.
    """

    async def unfenced() -> str:
        role, state = (await site_item(storm, vm, loser))["role"], await storm.get(f"/v1/vms/{vm}", to=loser)
        if (role, state["status"]["state"]) != ("fenced", STOPPED):
            return f"{vm} is {role} and {state['status']['state']} at the site that must give way"
        unsent.update(storm.follow(vm, rival if withdraws else disk))
        for name, spans in unsent.items():
            title = f"the {name} volume of the fenced {vm}"
            judge_content(storm, "data/fenced", title, name, await download(storm, vm, name, at=loser), spans)
        return ""

    vm, disk, withdraws = step.vm, storm.disks[step.vm], step.pick(False, False, True, digit=1)
    loser = SECOND_SITE if withdraws else _FIRST_SITE
    unsent: Capture = {}
    reached = await _catch_up(storm, vm)
    await _expect_role_change(storm, vm)
    if step.pick(True, False):
        await storm.release_faults()
    async with cut(storm, isolate(SECOND_SITE, storm.deployment.machines.hosts)):
        await asyncio.sleep(2)  # The guest writes something that the standby lacks.
        rival = Disk(RIVAL, {name: Volume(spans) for name, spans in between(reached, storm.capture(vm)).items()})
        storm.consoles.contested = disk.uuid
        await _change_role(storm, vm, "promote", SECOND_SITE, "standby", "primary")
        await _crash_second_site(storm, step)
        await _guest_writes(storm, vm, RIVAL, SECOND_SITE, resume=True)
        if withdraws:
            await _change_role(storm, vm, "withdraw", SECOND_SITE, "primary", "fenced")
    await eventually(storm, "healing/site-fence", unfenced)
    if not withdraws:
        disk.volumes = {name: replace(it, sizes=disk.volumes[name].sizes) for name, it in rival.volumes.items()}
    storm.consoles.end_contest(rival_wins=not withdraws)
    await _change_role(storm, vm, "demote", loser, "fenced", "standby")
    await storm.release_faults()
    if withdraws:
        await _guest_writes(storm, vm, disk.uuid, _FIRST_SITE)
    else:
        await _hand_over(storm, vm, SECOND_SITE, _FIRST_SITE)
        await _discard_unsent(storm, vm, unsent)


async def _discard_unsent(storm: Storm, vm: str, unsent: Capture) -> None:
    """Require that the demotion has saved the fenced VM's data in one snapshot, and delete that snapshot."""

    async def unreadable() -> str:
        for name, spans in unsent.items():
            title = f"the {name} volume in the snapshot {snapshot} of {vm}"
            judge_content(storm, "data/fenced", title, name, await download(storm, vm, name, snapshot), spans)
        return ""

    await heal(storm)
    saved = [it["name"] for it in await storm.get(f"/v1/vms/{vm}/snapshots") if it["name"].startswith("unsent-")]
    storm.journal.check("data/fenced", "" if len(saved) == 1 else f"the demotion of {vm} took {len(saved)} snapshots")
    for snapshot in saved:
        await storm.require("data/unreadable", unreadable)
        await demand(storm, f"DELETE /v1/vms/{vm}/snapshots/{snapshot}?purge=true")


@operation("POST /v1/site/rehearsal", "DELETE /v1/site/rehearsal", slow=True, staged=True)
async def rehearse(storm: Storm, step: Step) -> None:
    """Boot a copy of the standby, which must be one past moment of the guest, also after a power cut at its site."""

    async def unreadable() -> str:
        before = storm.follow(name, copy)
        for volume in before:
            content = await download(storm, name, volume, at=SECOND_SITE)
            spans = between(before, storm.follow(name, copy))[volume]
            judge_content(storm, "data/rehearsal", f"the {volume} volume of {name}", volume, content, spans)
        return ""

    reached = await _catch_up(storm, step.vm)
    await storm.release_faults()
    await asyncio.sleep(step.pick(0, 1, 3, digit=1))
    if step.pick(False, True):
        await _cut_power_of_second_site(storm)
    name = (await demand(storm, "POST /v1/site/rehearsal", {"vms": [step.vm]}, to=SECOND_SITE)).json[0]["name"]
    volumes = {volume: Volume(spans) for volume, spans in between(reached, storm.capture(step.vm)).items()}
    copy = Disk((await storm.get(f"/v1/vms/{name}", to=SECOND_SITE))["uuid"], volumes)
    await _guest_writes(storm, name, copy.uuid, SECOND_SITE)
    await storm.require("data/unreadable", unreadable)
    await demand(storm, "DELETE /v1/site/rehearsal", to=SECOND_SITE)

    async def undeleted() -> str:
        return ", ".join((await storm.get("/v1/site", to=SECOND_SITE))["rehearsal_vms"])

    await storm.require("leftovers/rehearsal", undeleted)
    storm.consoles.forget(copy.uuid)


async def _crash_second_site(storm: Storm, step: Step) -> None:
    """After a moment, cut the power of the second site, kill its storage server, store or API server, or spare it."""
    await asyncio.sleep(step.pick(0, 1, 3, digit=3))
    if (victim := step.pick("", "power", POOL, STORE, " vm serve", digit=2)) == "power":
        await _cut_power_of_second_site(storm)
    elif victim:
        process_tree.send(signal.SIGKILL, pids := storm.deployment.processes(SECOND_SITE, victim))
        storm.journal.write(f"    SIGKILL was sent to {len(pids)} processes of `{victim.strip()}` at the second site")


async def _cut_power_of_second_site(storm: Storm) -> None:
    async def booting() -> str:
        return "; ".join(storm.deployment.server(SECOND_SITE).problems())

    storm.journal.write(f"    {await storm.deployment.power_off([SECOND_SITE])}")
    await storm.deployment.power_on(SECOND_SITE)
    await storm.require("healing/role-down", booting, BOOT_S, local=True)


@operation(
    *(f"POST /v1/site/{verb}" for verb in ("token", "pair", "peer", "add", "remove", "compare")),
    "DELETE /v1/site/pair",
    "PATCH /v1/site",
    slow=True,
    staged=True,
)
async def restart_replication(storm: Storm, step: Step) -> None:
    """Compare the sites under a bandwidth limit, and stop replicating. The standby must stay, and catch up later."""

    async def uncompared() -> str:
        if (differing := (await site_item(storm, vm)).get("differing_bytes")) is None:
            return f"the comparison of {vm} does not end"
        storm.journal.check("data/standby", f"{differing} bytes of the standby of {vm} differ" if differing else "")
        return ""

    async def replicated() -> str:
        if (item := await site_item(storm, vm))["role"]:
            if not item["other_role"]:  # Unpairing does not release a VM that waits after a cold start.
                await send(storm, "POST /v1/site/resume", {"vms": [vm]})
            request, body = step.pick(("POST /v1/site/remove", {"vms": [vm]}), ("DELETE /v1/site/pair", None))
            return f"{vm} is still replicated after {await insist(storm, request, body)}"
        return ""

    vm, bandwidth = step.vm, step.pick(0, MIB, digit=1)
    await _catch_up(storm, vm)
    await storm.release_faults()
    await demand(storm, "PATCH /v1/site", {"bandwidth": bandwidth})
    await demand(storm, "POST /v1/site/compare", {"vms": [vm]})
    await eventually(storm, "healing/site-compare", uncompared)
    actual = (await storm.get("/v1/site"))["settings"]["bandwidth"]
    storm.journal.check("truth/site-bandwidth", "" if actual == bandwidth else f"it is {actual}, not {bandwidth}")
    await eventually(storm, "healing/site-remove", replicated)
    await heal(storm)
    is_kept = (await site_item(storm, vm, SECOND_SITE))["role"] == "standby"
    storm.journal.check("data/standby", "" if is_kept else f"the standby of {vm} has ended with its replication")
