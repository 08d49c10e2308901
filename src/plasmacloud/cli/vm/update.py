"""`plasma vm set`: change the configuration of a VM."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Size
from plasmacloud.cli.vm.device_options import SSH_KEY_HELP, GivenNic, NicOption, configuration_from, shared_options
from plasmacloud.cli.vm.listing import MIB
from plasmacloud.cli.vm.options import (
    AFTER_HELP,
    HARDWARE_HELP,
    NETWORK_HELP,
    PRIORITY,
    PRIORITY_HELP,
    SCREEN_HELP,
    SPREAD_HELP,
    wait_options,
)
from plasmacloud.cli.vm.progress import change_devices, warn_of_risk

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.records import VmSpec


@click.command(
    epilog=examples(
        "plasma vm set web1 --memory 4GiB --cpus 4 && plasma vm restart web1",
        "plasma vm set db1 --priority 50 --replicas 3 --disk 40GiB",
        "plasma vm set web1 --after db1 --after cache1",
        "plasma vm set web1 --no-after --spread ''",
        "plasma vm set web1 --tag prod --untag staging --health-check tcp:80",
    )
)
@click.argument("name", shell_complete=completion.vms)
@click.option("--cpus", type=click.IntRange(1, 1024), help="Number of vCPUs.")
@click.option("--memory", type=Size(), metavar="SIZE", help="Memory.")
@click.option("--disk", type=Size(), metavar="SIZE", help="Grow the root disk to this size.")
@click.option("--priority", type=PRIORITY, help=PRIORITY_HELP)
@click.option("--after", multiple=True, metavar="NAME", shell_complete=completion.vms, help=AFTER_HELP)
@click.option("--no-after", is_flag=True, help="Remove all start dependencies.")
@click.option("--spread", metavar="WORD", help=SPREAD_HELP)
@click.option(
    "--network",
    type=NicOption(),
    metavar="NAME",
    help=f"The first NIC. {NETWORK_HELP} Those that are omitted are unchanged.",
)
@click.option("--screen/--no-screen", default=None, help=SCREEN_HELP)
@click.option("--hardware", type=int, metavar="VERSION", help=HARDWARE_HELP)
@shared_options
@click.option("--untag", multiple=True, metavar="TAG", help="Remove a tag. Repeatable.")
@click.option(
    "--cloud-init", type=click.Path(exists=True, path_type=Path), metavar="FILE", help="Replace the cloud-init files."
)
@click.option("--ssh-key", multiple=True, metavar="KEY", help=f"{SSH_KEY_HELP} Replaces the stored keys.")
@wait_options
@project_command("name")
def set_vm(
    settings: CloudSettings,
    name: str,
    cpus: int | None,
    memory: int | None,
    disk: int | None,
    priority: int | None,
    after: tuple[str, ...],
    no_after: bool,
    spread: str | None,
    network: "GivenNic | None",
    screen: bool | None,
    hardware: int | None,
    cpu_model: str | None,
    untag: tuple[str, ...],
    cloud_init: Path | None,
    ssh_key: tuple[str, ...],
    wait: bool,
    within: float,
    **shared: Any,
) -> None:
    """Change a VM's configuration. Omitted options are unchanged.

    A running VM gets a larger disk, a CD, replicas and a health check at once. Other hardware takes effect at the next
    start, for example after `plasma vm restart`. So does new cloud-init data, for which the guest repeats its
    first-boot steps; by default these include new SSH host keys.
    """
    from msgspec.structs import asdict, replace

    from plasmacloud.vmc.model.cloud_init import read_seed, read_ssh_keys
    from plasmacloud.vmc.model.configuration import Configuration
    from plasmacloud.vmc.service.requests.vm_requests import VmPatch

    if memory is not None and memory < MIB:
        raise click.UsageError("--memory must be at least 1MiB")
    if after and no_after:
        raise click.UsageError("--after and --no-after cannot be used together")
    given = replace(configuration_from(**shared), **(network.settings if network else {}))
    files, keys = None if cloud_init is None else read_seed(cloud_init), read_ssh_keys(ssh_key)
    at_start = {"size": cpus or memory, "network": network, "screen": screen, "hardware": hardware}
    later = [
        word
        for word, value in (at_start | {"cpu-model": cpu_model, "cloud-init": files or keys or None}).items()
        if value is not None
    ]
    if not any(
        (later, disk, priority is not None, after, no_after, spread is not None, untag, given != Configuration())
    ):
        raise click.UsageError("nothing to change; pass an option such as --memory 4GiB")

    patch = VmPatch(
        cpus=cpus,
        memory_mib=None if memory is None else -(-memory // MIB),
        priority=priority,
        after=after if after or no_after else None,
        spread=spread,
        network=network.network if network else None,
        screen=screen,
        hardware=hardware,
        cpu_model=cpu_model,
        disk_bytes=disk,
        cloud_init=files,
        ssh_keys=tuple(keys),
        add_tags=given.tags or (),
        remove_tags=untag,
        **asdict(replace(given, tags=None)),
    )

    async def change(cloud: "Cloud") -> "VmSpec":
        changed = await cloud.patch(name, patch, errors.say)
        if changed.running and (cpus or memory):
            await warn_of_risk(cloud)
        return changed

    waits = wait and (disk or given.cdrom is not None)
    spec, devices = settings.run(lambda cloud: change_devices(cloud, name, change, within if waits else None))
    later = [*later, *devices] if spec.running else []
    if settings.output == "table":
        click.echo(f"{name}: changed" + (f" (at the next start: {', '.join(later)})" if later else ""))
        return
    import msgspec

    from plasmacloud.vmc.model.spec import WantedVm

    now = msgspec.json.decode(msgspec.json.encode(WantedVm.of(spec)))
    del now["cloud_init"]
    emit({"name": name, **now, "needs_restart": later}, settings.output)
