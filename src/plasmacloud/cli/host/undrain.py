"""`plasma host undrain`: return a drained host to service, optionally with its former VMs."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import Incomplete
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe
from plasmacloud.cli.host.balance import try_migration

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.inventory import Vm
    from plasmacloud.vmc.model.records import VmSpec

_START_TIMEOUT_S = 180


@click.command(epilog=examples("plasma host undrain h1", "plasma host undrain h1 --bring-back"))
@click.argument("name", shell_complete=completion.hosts)
@click.option("--bring-back", is_flag=True, help="Live-migrate the VMs back that the drain moved away.")
@cloud_command
def undrain(settings: CloudSettings, name: str, bring_back: bool) -> None:
    """Let a drained host accept VMs again.

    Its former VMs return only with --bring-back, one at a time. After Ctrl-C, VMs that have not moved yet stay where
    they are. The exit code is 9 if a VM could not move.

    The command also ends a host's probation, whether or not the host is drained.
    """

    async def work(cloud: "Cloud") -> tuple[bool, tuple[str, ...]]:

        away = await cloud.evacuated_vms(name) if bring_back else ()
        if away:
            await _wait_until_ready(cloud, name)
        return await cloud.undrain(name), away

    was_drained, away = settings.run(work)
    if settings.output == "table":
        click.echo(f"{name} accepts VMs again" if was_drained else f"{name} was not drained")
    stayed = _bring_back(settings, name, away)
    if settings.output != "table":
        back = {"back": [vm for vm in away if vm not in stayed], "stayed": stayed} if bring_back else {}
        emit({"name": name, "was_drained": was_drained, **back}, settings.output)
    elif bring_back:
        click.echo(f"VMs moved back: {', '.join(safe(vm) for vm in away if vm not in stayed) or 'none'}")
    if stayed:
        raise Incomplete("\n  ".join(["not all VMs could move back", *map(safe, stayed.values())]))


async def _wait_until_ready(cloud: "Cloud", name: str) -> None:
    """Wait for a host that is still starting, because undraining it forgets which VMs should return."""
    import asyncio

    for waited_s in range(_START_TIMEOUT_S):
        host = (await cloud.inventory()).hosts.get(name)
        if host is None or host.ready:
            return
        if not waited_s:
            errors.say(f"waiting for {safe(name)} to start")
        await asyncio.sleep(1)
    raise PlasmaError(f"{name} is not running, so it stays drained", hint="start it, and run this command again")


def _bring_back(settings: CloudSettings, host: str, away: tuple[str, ...]) -> dict[str, str]:
    """Migrate the VMs to ``host`` one at a time. Return the reason for each VM that did not move."""
    from plasmacloud.vmc.service.convergence import has_moved, has_stayed

    def is_back(now: "Vm | None", ordered: "VmSpec") -> bool:
        """Also accept a VM whose migration away from the host was cancelled, so that it never left."""
        here = now is not None and now.owner is not None and now.owner.host == host
        return (here and has_stayed(now, ordered)) or has_moved(now, ordered)

    stayed: dict[str, str] = {}
    for vm in away:
        errors.say(f"migrating {safe(vm)} back to {host}")
        if problem := try_migration(settings, vm, host, is_back):
            stayed[vm] = problem
    return stayed
