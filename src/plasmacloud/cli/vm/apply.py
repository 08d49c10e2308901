"""`plasma vm apply`: create and update VMs from a file."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import confirm, should_ask
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe
from plasmacloud.cli.vm.progress import warn_of_risk

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.settings import WantedDisk, WantedNic
    from plasmacloud.vmc.service.apply import Step

_Resets = dict[str, list[str]]
"""The keys of each VM that change only because the file omits them."""


@click.command(
    epilog=examples(
        "plasma vm apply shop.toml --dry-run",
        "plasma vm apply shop.toml && plasma vm list --watch",
        "generate-vms | plasma vm apply -",
    )
)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--dry-run", is_flag=True, help="Only show what would be done.")
@click.option("--yes", is_flag=True, help="Reset the settings that FILE omits, without asking.")
@project_command()
def apply(settings: CloudSettings, file: Path, dry_run: bool, yes: bool) -> None:
    """Create the VMs that FILE describes, and update existing VMs that differ from it.

    VMs that are not in FILE are left alone. FILE is TOML, or YAML with the same keys if its name ends in .yaml:

    \b
        [vm.db1]
        image = "debian"
        cpus = 2                # 1
        memory = "4GiB"         # 64MiB
        disk = "20GiB"          # as large as the image
        priority = 50           # 0; from -100 to 100
    \b
        [vm.web1]
        image = "debian"
        after = ["db1"]         # none; db1 starts first if both need starting
        spread = "web"          # none; avoid hosts with other VMs of "web"
        running = false         # true
        pool = "fast"           # default
        network = "lan"         # none; also user, or bridge:br0
        screen = true           # false
        hardware = 2            # the newest that all hosts support; an existing VM keeps its version
        cloud-init = "web.yaml" # none; relative to this file
        ssh-keys = ["me.pub"]   # none; keys, or files of them
        replicas = 3            # the pool's setting
        firmware = "uefi"       # bios; also uefi-secure
        tags = ["prod"]         # none
        disks.data = { size = "100GiB" }
        nics.nic1 = { network = "bridge:br0", vlan = 20 }

    Each comment begins with the default value. The manual's page "VM settings" has all keys. Nothing is changed
    unless the whole file is acceptable. Omitting a key such as memory, or one of several disks, would reset it. The
    command then asks at a terminal, and refuses in a script unless you pass --yes. --dry-run names each reset.
    """
    from plasmacloud.vmc.service.apply import Action, plan
    from plasmacloud.vmc.service.spec_file import read_descriptions
    from plasmacloud.vmc.service.vms import VmError

    in_file = read_descriptions(read_text_file(file), "stdin" if str(file) == "-" else str(file))
    described = {settings.qualify(name): wanted for name, wanted in in_file.items()}
    names_in_file = {settings.qualify(name): name for name in in_file}

    async def prepare(cloud: "Cloud") -> "tuple[list[Step], _Resets]":
        steps, resets = list(plan(described, await cloud.inventory())), {}
        for step in steps:
            name = names_in_file[step.vm]
            resets[step.vm] = in_file.resets(name, step.changes)
            if omitted := in_file.omitted_cloud_init(name, step.changes):
                resets[step.vm] += await _stored_among(omitted, cloud, step.vm)
        return steps, resets

    async def work(cloud: "Cloud") -> "tuple[list[Step], _Resets]":
        steps, resets = await prepare(cloud)
        if not (yes or dry_run) and (omitted := _listed(resets)) not in ("", confirmed):
            raise VmError(
                f"nothing was changed, because the file would reset settings that it omits: {omitted}",
                hint="add them to the file (`plasma vm export` prints them), or pass --yes to reset them",
            )
        await cloud.check_steps(steps, errors.say)
        for step in steps:
            if keys := resets[step.vm]:
                verb = "would reset" if dry_run else "resetting"
                errors.say(f"{step.vm}: {verb} {safe(', '.join(keys))}, which the file omits")
            if not dry_run:
                await cloud.apply_step(step)
            if settings.output == "table":
                click.echo(_in_words(step, dry_run=dry_run))
        if not dry_run and any(step.action is not Action.NOTHING for step in steps):
            await warn_of_risk(cloud)
        return steps, resets

    confirmed = ""
    if not dry_run and should_ask(yes=yes) and (confirmed := _listed(settings.run(prepare)[1])):
        confirm(f"This resets the settings that the file omits: {confirmed}. Continue?")
    settings.share_reads()
    steps, resets = settings.run(work)
    if settings.output != "table":
        emit([_plain(step) | {"resets": resets[step.vm]} for step in steps], settings.output)


async def _stored_among(keys: list[str], cloud: "Cloud", vm: str) -> list[str]:
    """Return those cloud-init keys for which the VM has a value, or all if the user cannot read its data."""
    from plasmacloud.cli.common.cloud.transport import ApiRefused
    from plasmacloud.vmc.service.spec_file import keys_of_seed

    try:
        stored = keys_of_seed(await cloud.cloud_init(vm))
    except ApiRefused:
        return keys
    return [key for key in keys if key in stored]


def _listed(resets: _Resets) -> str:
    return safe("; ".join(f"{', '.join(keys)} of {vm}" for vm, keys in resets.items() if keys))


def _in_words(step: "Step", *, dry_run: bool) -> str:
    from plasmacloud.vmc.service.apply import Action

    if step.action is Action.NOTHING:
        return f"{step.vm}: {step.action.value}"
    changes = ", ".join(
        f"{field} {_value(before)} -> {_value(after)}" for field, (before, after) in step.changes.items()
    )
    text = f"{step.vm}: {'would be ' if dry_run else ''}{step.action.value}"
    text += f" ({changes})" if changes else ""
    return text + (f"; in effect after `plasma vm restart {step.vm}`" if step.restart else "")


def _value(value: object) -> str:
    if isinstance(value, dict):
        return safe("+".join(f"{name}({_settings(each)})" for name, each in value.items())) or "none"
    if isinstance(value, tuple):
        return safe("+".join(value)) or "none"
    return safe(str(value).lower() if isinstance(value, bool) else str(value)) or "none"


def _settings(device: "WantedDisk | WantedNic") -> str:
    from plasmacloud.vmc.model.settings import WantedDisk

    if isinstance(device, WantedDisk):
        size = format_size(device.size_bytes) if device.size_bytes else device.image
        return f"{size} {device.bus if device.attached else 'detached'}"
    return " ".join(
        filter(None, [device.network, device.mac, (device.vlan and f"VLAN {device.vlan}") or "", device.model])
    )


def _plain(step: "Step") -> dict[str, Any]:
    return {
        "name": step.vm,
        "action": step.action.name.lower(),
        "changes": {field: {"from": before, "to": after} for field, (before, after) in step.changes.items()},
        "restart_needed": step.restart,
    }
