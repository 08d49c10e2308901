"""What happens outside a run: reading the cluster for a plan, and cleaning up after a test that has died."""

import contextlib
from pathlib import Path
from typing import Final

from plasmacloud.acceptance.members import Members
from plasmacloud.acceptance.plan import Options, Plan, make_plan
from plasmacloud.acceptance.project import ProjectManager, read_project
from plasmacloud.base.errors import PlasmaError, reported_as
from plasmacloud.cluster.acceptance.audit import audit
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.records import MAINTENANCE
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.vmc.model.failover_settings import failover_settings_in

_FAILOVER_S: Final = 10
_LOCK_WAIT_S: Final = 120.0


async def plan_test(site: Site, machine: MachineConfig, options: Options) -> Plan:
    """Return the plan if the cluster is ready for it. This changes nothing. Raises `NotNow` and `ClientError`."""
    if holder := await site.client.lock(MAINTENANCE).holder():
        raise NotNow(f"{holder.value.decode(errors='replace')} is in progress", hint="retry when it has finished")
    listed, leftover = await list_machines(site.client), await read_project(site.client)
    plan = make_plan(options, machine.name, listed, site.cloud.current(), leftover.name if leftover else "")
    settings = failover_settings_in(site.cloud.view)  # A frozen or partitioned machine gives no evidence of death.
    needed_s = settings.lease_s + settings.restart_delay_s + _FAILOVER_S
    if options.hold_s < needed_s and any(step.is_fault for steps in plan.steps.values() for step in steps):
        hint = f"pass --hold {needed_s}s or more, and a longer --within"
        raise NotNow(
            f"with the hosts' lease and restart delay, a fault of {options.hold_s:g} s would cause no failover",
            hint=hint,
        )
    async with contextlib.aclosing(Members(listed, machine.tls)) as members:
        for name in members.urls:
            with reported_as(NotNow, f"{name} cannot take part in the test", PlasmaError):
                status = await members.status(name)
            if status.has_fault or status.problems:
                problem = "a fault is in progress" if status.has_fault else status.problems[0]
                raise NotNow(f"{name} is not ready: {problem}", hint="see `plasma cluster members`")
    if problem := site.why_unhealthy():
        raise NotNow(f"the cluster is not healthy: {problem}", hint="see `plasma status`")
    return plan


async def clean_up(site: Site, machine: MachineConfig, config: Path) -> str:
    """Remove what an earlier test has left, and return the name of its project, if any. Raises `PlasmaError`."""
    async with site.turn("cleanup", _LOCK_WAIT_S):
        if (project := await read_project(site.client)) is not None:
            await audit(site.client, machine.name, "clean-up", project.name)
            await ProjectManager(site.client, config, machine.tls).remove()
        async with contextlib.aclosing(Members(await list_machines(site.client), machine.tls)) as members:
            for name in members.urls:
                await members.remove_flush_probe(name)
    return project.name if project else ""
