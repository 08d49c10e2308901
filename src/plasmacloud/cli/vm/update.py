"""`plasma vm set`: change the configuration of a VM."""

from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from plasmacloud.cli.common import completion, confirmation, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe
from plasmacloud.cli.vm.device_options import GivenNic
from plasmacloud.cli.vm.login import follow_login
from plasmacloud.cli.vm.options import (
    first_boot_option,
    wait_options,
)
from plasmacloud.cli.vm.progress import change_devices, follow, warn_of_risk
from plasmacloud.cli.vm.selection import RepeatedCommand
from plasmacloud.cli.vm.setting_options import SettingsCommand, given_settings, setting_options, with_first_nic
from plasmacloud.vmc.model.settings import CHANGEABLE_SETTINGS
from plasmacloud.vmc.model.spec import WantedVm

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.service.vms.changes import VmPatch

_AWAITED: Final = {"disk_bytes", "cdrom", "driver_cdrom", "disconnected_nics", "cpu_limit", "net_limit_mbit"}
"""The settings that a running guest's host may fail to apply."""


class _SetCommand(SettingsCommand, RepeatedCommand):
    pass


@click.command(
    cls=_SetCommand,
    epilog=examples(
        "plasma vm set web1 --memory 4GiB --cpus 4 && plasma vm restart web1",
        "plasma vm set db1 --priority 50 --replicas 3 --disk 40GiB",
        "plasma vm set web1 --after db1 --after cache1",
        "plasma vm set web1 --no-after --spread ''",
        "plasma vm set web1 web2 --tag prod --untag staging --health-check tcp:80",
    ),
)
@click.argument("name", shell_complete=completion.vms)
@setting_options(
    CHANGEABLE_SETTINGS.values(),
    new_vm=False,
    cpus={"help": "More vCPUs are hot-plugged up to --max-cpus. Any other change needs a restart."},
    memory_mib={"help": "More memory is hot-plugged up to --max-memory. Any other change needs a restart."},
    tags={"help": "Adds a tag. Repeatable."},
    ssh_keys={"help": "Repeatable. Replaces the stored keys, also in the guest."},
)
@click.option("--untag", multiple=True, metavar="TAG", help="Remove a tag. Repeatable.")
@click.option("--no-after", is_flag=True, help="Remove all start dependencies.")
@first_boot_option
@confirmation.yes_option
@wait_options
@project_command("name")
def set_vm(
    settings: CloudSettings,
    name: str,
    network: GivenNic | None,
    untag: tuple[str, ...],
    no_after: bool,
    repeat_first_boot: bool,
    yes: bool,
    wait: bool,
    within: float,
    **values: Any,
) -> None:
    """Change a VM's configuration. Omitted options are unchanged.

    A running VM gets a larger disk, a CD, limits, replicas and a health check at once, and also more vCPUs and
    memory if it was started with --max-cpus and --max-memory. Other hardware takes effect at the next
    start, for example after `plasma vm restart`. New user data runs only with --repeat-first-boot, which a new guest
    user needs too; by default that renews the SSH host keys.
    """
    from plasmacloud.vmc.service.vms.changes import VmPatch

    given = given_settings(values)
    if network is not None:
        given = with_first_nic(given, network)
    if no_after and given.setdefault("after", ()):
        raise click.UsageError("--after and --no-after cannot be used together")
    if not (given or untag or repeat_first_boot):
        raise click.UsageError("nothing to change; pass an option such as --memory 4GiB")
    add_tags = given.pop("tags", ())
    patch = VmPatch(**given, add_tags=add_tags, remove_tags=untag, repeat_first_boot=repeat_first_boot or None)
    resizes = given.keys() & {"cpus", "memory_mib"}
    settings.share_reads()
    warned = _warn_of_renamed_disks(settings, name, patch, yes=yes)

    async def change(cloud: "Cloud") -> "VmSpec":
        changed = await cloud.patch(name, patch, lambda warning: None if warning in warned else errors.say(warning))
        if changed.running and resizes:
            await warn_of_risk(cloud)
        return changed

    waits = wait and given.keys() & _AWAITED
    spec, later = settings.run(lambda cloud: change_devices(cloud, name, change, within if waits else None))
    growth = ""
    if spec.running and spec.login and wait and given.keys() & {"ssh_keys", "guest_password"}:
        settings.run(lambda cloud: follow_login(cloud, spec, within))
    if spec.running and given.keys() & {"cpus", "memory_mib", "ssh_keys", "guest_password"}:
        growth, later = settings.run(lambda cloud: _follow_growth(cloud, spec, within if wait and resizes else None))
        growth = growth if resizes else ""
    if settings.output == "table":
        click.echo(f"{name}: changed" + (f" (at the next start: {', '.join(later)})" if later else ""))
        if growth:
            click.echo(f"{name}: {safe(growth)}")
        return
    now = msgspec.json.decode(msgspec.json.encode(WantedVm.of(spec)))
    del now["cloud_init"]
    emit({"name": name, **now, "needs_restart": later, **({"growth": growth} if growth else {})}, settings.output)


def _warn_of_renamed_disks(settings: CloudSettings, name: str, patch: "VmPatch", *, yes: bool) -> list[str]:
    """Warn before a change that renames a guest's disks, let a person decline it, and return the warnings."""
    from plasmacloud.vmc.model.hardware_changes import renaming_warnings

    adds_seed = patch.seed_edit() is not None or any((patch.ip, patch.gateway, patch.dns, patch.dns_search))

    async def predict(cloud: "Cloud") -> list[str]:
        if (vm := (await cloud.inventory(name)).vms.get(name)) is None or (before := vm.spec) is None:
            return []
        after = msgspec.structs.replace(
            before,
            hardware=patch.hardware or before.hardware,
            cloud_init=before.cloud_init or ("new" if adds_seed else ""),
            devices=msgspec.structs.replace(before.devices, disk_bus=patch.disk_bus or before.devices.disk_bus),
        )
        return list(renaming_warnings(before, after))

    warnings = settings.run(predict) if adds_seed or patch.hardware or patch.disk_bus else []
    for warning in warnings:
        errors.say(safe(warning))
    if warnings and confirmation.should_ask(yes=yes):
        confirmation.confirm("Continue?")
    return warnings


async def _follow_growth(cloud: "Cloud", spec: "VmSpec", within_s: float | None) -> tuple[str, list[str]]:
    """Wait for the guest's response to a new size. Return its description, and what still needs a restart."""
    from plasmacloud.vmc.service.convergence import has_grown
    from plasmacloud.vmc.service.pending_settings import needs_restart
    from plasmacloud.vmc.service.vm_state import describe_growth

    inventory = await cloud.inventory(spec.name)
    if within_s is not None and not has_grown(inventory.vms.get(spec.name), spec):
        inventory, _ = await follow(cloud, spec.name, spec, within_s, has_grown, "is still being resized")
    vm = inventory.vms.get(spec.name)
    return ("", []) if vm is None else (describe_growth(vm), needs_restart(vm))
