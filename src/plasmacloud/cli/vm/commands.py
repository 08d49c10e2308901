"""`plasma vm`: launch, start, stop, migrate and delete virtual machines."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Size
from plasmacloud.cli.vm.device_options import (
    SSH_KEY_HELP,
    DiskOption,
    GivenNic,
    NicOption,
    configuration_from,
    shared_options,
    with_disks,
    with_nics,
)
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
from plasmacloud.cli.vm.progress import follow, warn_of_risk

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.configuration import WantedDisk
    from plasmacloud.vmc.model.inventory import Inventory, Vm
    from plasmacloud.vmc.model.records import VmSpec

_MIB = 1 << 20


class _VmGroup(LazyGroup):
    """A command group that lists its commands in the order of typical use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """List the commands, except `destroy` and the aliases of `stop` and `pause`."""
        order = ["launch", "apply", "export", "list", "show", "console", "screen", "forward", "start", "stop"]
        order += ["restart", "pause", "resume", "migrate", "set", "rename", "disk", "nic", "cdrom"]
        order += ["snapshot", "backup", "clone", "export-disk", "delete", "serve"]
        return [name for name in order if name in super(_VmGroup, self).list_commands(ctx)]


@click.group(
    cls=_VmGroup,
    lazy={
        "list": Lazy("plasmacloud.cli.vm.listing:list_vms", "List VMs; --watch follows their events."),
        "show": Lazy("plasmacloud.cli.vm.show:show", "Show a VM's state, placement and recent moves."),
        "console": Lazy("plasmacloud.cli.vm.console:console", "Connect to a VM's serial console."),
        "screen": Lazy("plasmacloud.cli.vm.screen:screen", "View a VM's screen with any VNC viewer."),
        "forward": Lazy("plasmacloud.cli.vm.forward:forward", "Forward local TCP ports to a VM."),
        "set": Lazy("plasmacloud.cli.vm.update:set_vm", "Change a VM's size, firmware, tags and other settings."),
        "disk": Lazy("plasmacloud.cli.vm.devices:disk", "Add, grow and remove a VM's disks."),
        "nic": Lazy("plasmacloud.cli.vm.devices:nic", "Add and remove a VM's NICs."),
        "cdrom": Lazy("plasmacloud.cli.vm.devices:cdrom", "Change the CD in a VM's drive."),
        "snapshot": Lazy("plasmacloud.cli.vm.snapshot:snapshot", "Take snapshots, and roll back to them."),
        "backup": Lazy("plasmacloud.cli.vm.backup:backup", "Back up a VM, and restore its backups."),
        "clone": Lazy("plasmacloud.cli.vm.clone:clone", "Create a VM as a copy of another."),
        "export-disk": Lazy("plasmacloud.cli.vm.clone:export_disk", "Write a VM's disk to a file."),
        "serve": Lazy("plasmacloud.cli.vm.serve:serve", "Serve the HTTP API."),
        "apply": Lazy("plasmacloud.cli.vm.apply:apply", "Create and update VMs from a file."),
        "export": Lazy("plasmacloud.cli.vm.export:export", "Print VMs as a file for `apply`."),
    },
    epilog=examples(
        "plasma vm launch ticker web1 --memory 64MiB",
        "plasma vm list --watch",
        "plasma vm show web1",
        "plasma vm stop web1",
    ),
)
def vm() -> None:
    """Launch and manage virtual machines.

    A VM is not tied to a host: it runs wherever there is capacity, and restarts elsewhere if its host dies.
    """


@vm.command(
    epilog=examples(
        "plasma vm launch ticker web1",
        "plasma vm launch linux db1",
        "plasma vm launch debian db2 --cpus 2 --memory 4GiB --disk 20GiB --disk 100GiB,name=data",
        "plasma vm launch debian web3 --network bridge:br0,vlan=20 --ssh-key ~/.ssh/id_ed25519.pub",
        "plasma vm launch blank new1 --disk 20GiB --cdrom debian-netinst --firmware uefi --screen",
        "plasma vm launch ticker later --stopped",
        "plasma vm launch debian web2 --memory 1GiB --network lan --cloud-init web.yaml",
        "plasma vm launch ticker shop1 --after db1 --spread shop --priority 10",
    )
)
@click.argument("image")
@click.argument("name")
@click.option("--cpus", type=click.IntRange(1, 1024), default=1, show_default=True, help="Number of vCPUs.")
@click.option(
    "--memory",
    type=Size(),
    default="64MiB",
    show_default=True,
    metavar="SIZE",
    help="Memory. The default is 1GiB with a CD, UEFI or an image above 64MiB, and 128MiB for the image linux.",
)
@click.option(
    "--disk",
    type=DiskOption(),
    multiple=True,
    metavar="SIZE",
    help="Size of the root disk. Default, or 0: the size of the image. Repeat it for further disks, and append "
    ",name=NAME or ,bus=sata or ,image=IMAGE as needed.",
)
@click.option("--pool", default="default", show_default=True, help="Storage pool for the disk.")
@click.option("--stopped", is_flag=True, help="Create the VM without starting it.")
@click.option("--priority", type=PRIORITY, default=0, show_default=True, help=PRIORITY_HELP)
@click.option("--after", multiple=True, metavar="NAME", shell_complete=completion.vms, help=AFTER_HELP)
@click.option("--spread", default="", metavar="WORD", help=SPREAD_HELP)
@click.option(
    "--network",
    type=NicOption(),
    multiple=True,
    metavar="NAME",
    help=f"A NIC. Repeatable. Default: none. {NETWORK_HELP}",
)
@click.option("--screen", is_flag=True, help=SCREEN_HELP)
@click.option(
    "--hardware", type=int, metavar="VERSION", help=f"{HARDWARE_HELP} Default: the newest that all hosts have."
)
@click.option(
    "--cloud-init",
    type=click.Path(exists=True, path_type=Path),
    metavar="FILE",
    help="User-data for the guest's first boot; or a directory with user-data, meta-data and network-config.",
)
@click.option("--ssh-key", multiple=True, metavar="KEY", help=SSH_KEY_HELP)
@shared_options
@wait_options
@project_command("name")
def launch(
    settings: CloudSettings,
    image: str,
    name: str,
    cpus: int,
    memory: int,
    disk: "tuple[tuple[str, WantedDisk], ...]",
    pool: str,
    stopped: bool,
    priority: int,
    after: tuple[str, ...],
    spread: str,
    network: tuple[GivenNic, ...],
    screen: bool,
    hardware: int | None,
    cloud_init: Path | None,
    ssh_key: tuple[str, ...],
    cpu_model: str | None,
    within: float,
    wait: bool,
    **shared: Any,
) -> None:
    """Create a VM called NAME from IMAGE, and start it. The image `blank` gives an empty disk, for an installer.

    Prints progress, and returns when the VM is running. If the VM cannot start yet, the cluster keeps trying, even
    after --within has passed.
    """
    if memory < _MIB:
        raise click.UsageError("--memory must be at least 1MiB")
    from plasmacloud.vmc.model.cloud_init import read_seed, read_ssh_keys, with_ssh_keys

    memory_given = click.get_current_context().get_parameter_source("memory") is not ParameterSource.DEFAULT
    seed = None if cloud_init is None else read_seed(cloud_init)
    seed = with_ssh_keys(seed, read_ssh_keys(ssh_key)) if ssh_key else seed
    configuration = with_nics(with_disks(configuration_from(**shared), disk), network)

    async def order(cloud: "Cloud") -> "VmSpec":
        from msgspec.structs import asdict

        from plasmacloud.vmc.model.hardware import NEWEST, VERSIONS
        from plasmacloud.vmc.service.requests.vm_requests import NewVm

        new = NewVm(
            name=name,
            image=image,
            cpus=cpus,
            memory_mib=-(-memory // _MIB) if memory_given else None,
            disk_bytes=disk[0][1].size_bytes if disk else 0,
            pool=pool,
            running=not stopped,
            priority=priority,
            after=after,
            spread=spread,
            network=network[0].network if network else "none",
            screen=screen,
            hardware=hardware,
            cpu_model=cpu_model,
            cloud_init=seed,
            **asdict(configuration),
        )
        spec = await cloud.launch(new, errors.say)
        if hardware is None and spec.hardware < NEWEST:
            errors.say(
                f"{name} gets hardware version {spec.hardware}, because not every host supports version {NEWEST}"
                + (
                    ""
                    if VERSIONS[spec.hardware].display_adapter
                    else "; an image that needs a display adapter needs --screen"
                )
            )
        return spec

    _carry_out(settings, name, order, within, wait=wait and not stopped, takes_room=not stopped)


@vm.command(epilog=examples("plasma vm start web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def start(settings: CloudSettings, name: str, within: float, wait: bool) -> None:
    """Start a VM that is stopped, or that has failed too often."""

    _carry_out(settings, name, lambda cloud: cloud.power(name, "start"), within, wait=wait, takes_room=True)


@vm.command(epilog=examples("plasma vm stop web1", "plasma vm stop web1 --force"))
@click.argument("name", shell_complete=completion.vms)
@click.option("--force", is_flag=True, help="Power off without a guest shutdown.")
@wait_options
@project_command("name")
def stop(settings: CloudSettings, name: str, force: bool, within: float, wait: bool) -> None:
    """Ask a VM's guest to shut down, and wait until it has.

    A guest that does not shut down is powered off after the host's --stop-timeout. Pass --within to give it longer.
    """
    timeout_s = _shutdown_timeout_s(within)
    _carry_out(
        settings,
        name,
        lambda cloud: cloud.power(name, "stop", force=force, shutdown_timeout_s=timeout_s),
        within,
        wait=wait,
    )


vm.add_command(stop, "shutdown")


@vm.command(epilog=examples("plasma vm restart web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def restart(settings: CloudSettings, name: str, within: float, wait: bool) -> None:
    """Shut a VM's guest down and start it again.

    The VM stays on its host if it still fits there. A guest that does not shut down is powered off after the host's
    --stop-timeout. Pass --within to give it longer.
    """
    timeout_s = _shutdown_timeout_s(within)
    _carry_out(
        settings, name, lambda cloud: cloud.power(name, "restart", shutdown_timeout_s=timeout_s), within, wait=wait
    )


@vm.command(epilog=examples("plasma vm pause web1", "plasma vm resume web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def pause(settings: CloudSettings, name: str, within: float, wait: bool) -> None:
    """Pause a VM's CPUs until `plasma vm resume`. The VM keeps its memory and its host.

    Alias: `plasma vm suspend`. If its host dies, the VM boots on another host and is paused there immediately.
    """

    _carry_out(settings, name, lambda cloud: cloud.power(name, "pause"), within, wait=wait)


vm.add_command(pause, "suspend")


@vm.command(epilog=examples("plasma vm resume web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def resume(settings: CloudSettings, name: str, within: float, wait: bool) -> None:
    """Resume a paused VM."""

    _carry_out(settings, name, lambda cloud: cloud.power(name, "resume"), within, wait=wait)


@vm.command(epilog=examples("plasma vm delete web1", "plasma vm delete web1 --force"))
@click.argument("name", shell_complete=completion.vms)
@click.option("--force", is_flag=True, help="Power the VM off first if it is running.")
@wait_options
@project_command("name")
def delete(settings: CloudSettings, name: str, force: bool, within: float, wait: bool) -> None:
    """Permanently delete a stopped VM and its disk."""

    _carry_out(settings, name, lambda cloud: cloud.delete(name, force=force), within, wait=wait)


@vm.command(
    epilog=examples(
        "plasma vm migrate web1             # to the host with the most free capacity",
        "plasma vm migrate web1 --to h2",
        "plasma vm migrate web1 --cancel    # keep it on its current host",
    )
)
@click.argument("name", shell_complete=completion.vms)
@click.option("--to", default="", metavar="HOST", shell_complete=completion.hosts, help="The host to move to.")
@click.option("--with-disk", is_flag=True, help="From now on, move the disk along if hosts serve disks.")
@click.option("--cancel", is_flag=True, help="Cancel the migration in progress.")
@wait_options
@project_command("name")
def migrate(
    settings: CloudSettings, name: str, to: str, with_disk: bool, cancel: bool, within: float, wait: bool
) -> None:
    """Live-migrate a VM to another host.

    Its memory is copied, then the guest is paused briefly and resumes on the target. If anything fails before the
    switchover, the VM keeps running on the source. Ctrl-C ends the command but not the migration.
    """
    from plasmacloud.vmc.service.convergence import has_moved, has_stayed

    if cancel and to:
        raise click.UsageError("--to and --cancel cannot be used together")
    if cancel:
        _carry_out(settings, name, lambda cloud: cloud.cancel_migration(name), within, wait=wait, arrived=has_stayed)
        return
    _carry_out(
        settings,
        name,
        lambda cloud: cloud.migrate(name, to, with_disk=with_disk),
        within,
        wait=wait,
        arrived=has_moved,
    )
    if with_disk and wait:
        from plasmacloud.cli.vm.disk_wait import follow_disk

        settings.run(lambda cloud: follow_disk(cloud, name, within))


@vm.command(epilog=examples("plasma vm stop web1 && plasma vm rename web1 shop1"))
@click.argument("name", shell_complete=completion.vms)
@click.argument("new_name", metavar="NEW")
@project_command("name")
def rename(settings: CloudSettings, name: str, new_name: str) -> None:
    """Rename a stopped VM. It keeps its disks, snapshots and addresses."""
    from plasmacloud.common.authorization.projects import project_of, qualify

    new_name = qualify(new_name, project_of(name))
    settings.run(lambda cloud: cloud.rename(name, new_name))
    if settings.output == "table":
        click.echo(f"{name} is now called {new_name}")
    else:
        emit({"name": new_name, "renamed_from": name}, settings.output)


@vm.command(hidden=True, context_settings={"ignore_unknown_options": True, "help_option_names": []})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def destroy(arguments: tuple[str, ...]) -> NoReturn:
    """Refuse to run: "destroy" means power off in some tools, and delete in others."""
    raise _Ambiguous(
        "`plasma vm destroy` is ambiguous; nothing was changed",
        hint="`plasma vm stop --force NAME` powers a VM off; `plasma vm delete NAME` deletes a VM with its disk",
    )


class _Ambiguous(PlasmaError):
    """The command name means different things in other tools."""

    exit_code = ExitCode.USAGE


def _shutdown_timeout_s(within_s: float) -> float:
    """Return the time that the user has given the guest, or 0 to leave that to its host."""
    is_default = click.get_current_context().get_parameter_source("within") is ParameterSource.DEFAULT
    return 0.0 if is_default else within_s


def _carry_out(
    settings: CloudSettings,
    name: str,
    order: "Callable[[Cloud], Awaitable[VmSpec]]",
    within_s: float,
    *,
    wait: bool,
    arrived: "Callable[[Vm | None, VmSpec], bool] | None" = None,
    takes_room: bool = False,
) -> None:
    """Submit a request, print its progress, and print the result.

    ``arrived`` decides when the request is complete, and defaults to `has_converged`. With ``takes_room``, warn if the
    cluster can no longer survive the loss of a host.
    """
    from plasmacloud.vmc.service.vm_state import state_of

    if not wait:

        async def only_order(cloud: "Cloud") -> "VmSpec":
            ordered = await order(cloud)
            if takes_room:
                await warn_of_risk(cloud)
            return ordered

        spec = settings.run(only_order)
        if settings.output == "table":
            click.echo(f"{name}: requested")
        else:
            emit({"name": name, "uuid": spec.uuid, "state": "ordered"}, settings.output)
        return

    async def order_and_follow(cloud: "Cloud") -> "tuple[Inventory, float]":
        followed = await follow(cloud, name, order, within_s, arrived)
        if takes_room:
            await warn_of_risk(cloud)
        return followed

    inventory, took_s = settings.run(order_and_follow)
    vm = inventory.vms.get(name)
    state = "deleted" if vm is None else state_of(vm, inventory)
    host = vm.owner.host if vm is not None and vm.owner is not None else ""
    if settings.output != "table":
        emit({"name": name, "state": state, "host": host or None, "seconds": round(took_s, 3)}, settings.output)
        return
    click.echo(f"{name} is {state}{f' on {host}' if host else ''} after {format_duration(took_s)}")
