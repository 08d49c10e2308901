"""`plasma vm`: start, stop, migrate and delete virtual machines."""

import asyncio
import time
from collections.abc import Awaitable
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import yes_option
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import is_default
from plasmacloud.cli.common.output import emit, print_result, safe
from plasmacloud.cli.vm import losses
from plasmacloud.cli.vm.options import (
    DEFAULT_WITHIN_S,
    shutdown_wait_options,
    wait_options,
)
from plasmacloud.cli.vm.progress import Arrived, Order, follow, warn_of_risk
from plasmacloud.cli.vm.selection import Batch, RepeatedCommand, Selection, selection_options
from plasmacloud.cli.vm.undo import asking_if_permanent, confirm_undoable, purge_option

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.cli.common.cloud.operations.base import Power
    from plasmacloud.common.network_model.references import Reference
    from plasmacloud.vmc.model.inventory import Vm
    from plasmacloud.vmc.model.records import VmSpec


@click.group(
    cls=LazyGroup,
    supervised="serve",
    lazy={
        "create": Lazy("plasmacloud.cli.vm.create:create", "Create a VM from an image, and start it."),
        "list": Lazy("plasmacloud.cli.vm.listing:list_vms", "List VMs; --watch follows their events."),
        "show": Lazy("plasmacloud.cli.vm.show:show", "Show a VM's state, placement and recent moves."),
        "why-slow": Lazy("plasmacloud.cli.vm.why_slow:why_slow", "Say what a VM waits for, and what helps."),
        "console": Lazy("plasmacloud.cli.vm.console:console", "Connect to a VM's serial console."),
        "screen": Lazy("plasmacloud.cli.vm.screen:screen", "View a VM's screen with any VNC viewer."),
        "forward": Lazy("plasmacloud.cli.vm.forward:forward", "Forward local TCP ports to a VM."),
        "move": Lazy("plasmacloud.cli.vm.move:move", "Move a stopped VM's disks to another pool."),
        "set": Lazy("plasmacloud.cli.vm.update:set_vm", "Change a VM's size, firmware, tags and other settings."),
        "disk": Lazy("plasmacloud.cli.vm.devices:disk", "Add, grow and remove a VM's disks."),
        "nic": Lazy("plasmacloud.cli.vm.devices:nic", "Add and remove a VM's NICs."),
        "key": Lazy("plasmacloud.cli.vm.login:key", "List, add and remove a guest's SSH keys."),
        "password": Lazy("plasmacloud.cli.vm.login:password", "Set or remove a guest's password."),
        "user-data": Lazy("plasmacloud.cli.vm.login:user_data", "Show or replace a VM's cloud-init user data."),
        "cdrom": Lazy("plasmacloud.cli.vm.devices:cdrom", "Change the CD in a VM's drive."),
        "snapshot": Lazy("plasmacloud.cli.vm.snapshot:snapshot", "Take snapshots, and roll back to them."),
        "backup": Lazy("plasmacloud.cli.vm.backup:backup", "Back up a VM, and restore its backups."),
        "clone": Lazy("plasmacloud.cli.vm.clone:clone", "Create a VM as a copy of another."),
        "export-disk": Lazy("plasmacloud.cli.vm.clone:export_disk", "Write a VM's disk to a file."),
        "serve": Lazy("plasmacloud.cli.vm.serve:serve", "Serve the HTTP API."),
        "apply": Lazy("plasmacloud.cli.vm.apply:apply", "Create and update VMs from a file."),
        "import": Lazy("plasmacloud.cli.vm.importing:import_vm", "Import a VM from Proxmox, VMware or an OVA."),
        "export": Lazy("plasmacloud.cli.vm.export:export", "Print VMs as a file for `apply`."),
    },
    epilog=examples(
        "plasma vm create ticker web1 --memory 64MiB",
        "plasma vm list --watch",
        "plasma vm show web1",
        "plasma vm stop web1",
    ),
)
def vm() -> None:
    """Create and manage virtual machines.

    A VM is not tied to a host: it runs wherever there is capacity, and restarts elsewhere if its host dies.
    """


@vm.command(epilog=examples("plasma vm start web1 web2", "plasma vm start --tag prod"))
@selection_options
@wait_options
@project_command()
def start(settings: CloudSettings, within: float, wait: bool, **selection: Any) -> int:
    """Start VMs that are stopped, or that have failed too often."""
    return _power(settings, "start", Selection(**selection), within, wait=wait)


@vm.command(epilog=examples("plasma vm stop web1", "plasma vm stop web1 --force"))
@selection_options
@click.option("--force", is_flag=True, help="Power off without a guest shutdown.")
@shutdown_wait_options
@project_command()
def stop(settings: CloudSettings, force: bool, within: float, wait: bool, **selection: Any) -> int:
    """Ask guests to shut down, and wait until they have.

    If a guest has not shut down after the --stop-timeout of the VM, or else of its host, the command fails and the
    guest keeps running. Pass --within to give it longer.
    """
    return _power(settings, "stop", Selection(**selection), within, wait=wait, force=force)


@vm.command(epilog=examples("plasma vm restart web1"))
@selection_options
@shutdown_wait_options
@project_command()
def restart(settings: CloudSettings, within: float, wait: bool, **selection: Any) -> int:
    """Shut guests down and start them again, all at once.

    A VM stays on its host if it still fits there. If a guest has not shut down after the --stop-timeout of the VM,
    or else of its host, the command fails and the guest keeps running. Pass --within to give it longer.
    """
    return _power(settings, "restart", Selection(**selection), within, wait=wait)


@vm.command(epilog=examples("plasma vm reset web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def reset(settings: CloudSettings, name: str, **waiting: Any) -> None:
    """Reboot a guest at once, like a reset button. Its unsaved data is lost.

    Settings that need a restart do not take effect.
    """
    from plasmacloud.vmc.service.convergence import was_reset

    carry_out(settings, name, lambda cloud: cloud.reset(name), arrived=was_reset, **waiting)


def _power(
    settings: CloudSettings, action: "Power", selection: Selection, within_s: float, *, wait: bool, force: bool = False
) -> int:
    """Submit the requests for all selected VMs, then wait for each. A failure does not affect the other VMs."""
    from plasmacloud.vmc.service.convergence import has_restarted

    shuts_down = action != "start" and not force
    timeout_s = _shutdown_timeout_s(within_s) if shuts_down else 0.0
    waiting: dict[str, Any] = {"wait": wait, "within": within_s, "shuts_down": shuts_down}
    waiting["arrived"] = has_restarted if action == "restart" else None

    def order(name: str, cloud: "Cloud") -> "Awaitable[VmSpec]":
        return cloud.power(name, action, force=force, shutdown_timeout_s=timeout_s)

    if name := selection.single(settings):
        carry_out(settings, name, partial(order, name), takes_room=action == "start", **waiting)
        return ExitCode.OK

    async def work(cloud: "Cloud") -> int:
        batch = Batch(selection.resolve(settings, await cloud.inventory(), only_running=action == "restart"))
        began_s = time.monotonic()
        specs = await batch.each(lambda name: order(name, cloud))
        results = await batch.each(
            lambda name: _complete(
                settings, cloud, name, lambda _: asyncio.sleep(0, specs[name]), began_s=began_s, **waiting
            )
        )
        if action == "start":
            await warn_of_risk(cloud)
        if settings.output != "table":
            emit(
                [*results.values(), *({"name": vm, "error": str(it)} for vm, it in batch.failed.items())],
                settings.output,
            )
        return batch.exit_code

    settings.share_reads()
    return settings.run(work)


@vm.command(epilog=examples("plasma vm pause web1", "plasma vm resume web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def pause(settings: CloudSettings, name: str, **waiting: Any) -> None:
    """Pause a VM's CPUs until `plasma vm resume`. The VM keeps its memory and its host.

    If its host dies, the VM boots on another host and is paused there immediately.
    """

    carry_out(settings, name, lambda cloud: cloud.power(name, "pause"), **waiting)


@vm.command(epilog=examples("plasma vm resume web1"))
@click.argument("name", shell_complete=completion.vms)
@wait_options
@project_command("name")
def resume(settings: CloudSettings, name: str, **waiting: Any) -> None:
    """Resume a paused VM."""

    carry_out(settings, name, lambda cloud: cloud.power(name, "resume"), **waiting)


@vm.command(cls=RepeatedCommand, epilog=examples("plasma vm delete web1", "plasma vm delete web1 web2 --force"))
@click.argument("name", shell_complete=completion.vms)
@click.option("--force", is_flag=True, help="Power the VM off first if it is running.")
@purge_option
@yes_option
@wait_options
@project_command("name")
def delete(settings: CloudSettings, name: str, force: bool, purge: bool, yes: bool, **waiting: Any) -> None:
    """Move a stopped VM to the trash, from which `plasma trash restore` brings it back for a day.

    Its name stays in the security groups, load balancers and floating addresses in which you have declared it, and
    is not free for another VM while it does. Volumes that the EC2 API has promised to keep are not deleted.
    """
    from plasmacloud.common.network_model.references import describe_references
    from plasmacloud.vmc.service.convergence import has_converged

    settings.share_reads()
    confirm_undoable(settings, lambda cloud: losses.of_vm(cloud, name), permanent=purge, yes=yes)

    def is_gone(vm: "Vm | None", ordered: "VmSpec") -> bool:
        return has_converged(vm, ordered) if ordered.uuid else vm is None  # The mirror may lag behind the response.

    def request(permanent: bool) -> None:
        carry_out(
            settings, name, lambda cloud: cloud.delete(name, force=force, purge=permanent), arrived=is_gone, **waiting
        )

    before = settings.run(lambda cloud: _references(cloud, name)) if waiting["wait"] else None
    asking_if_permanent(request, permanent=purge)
    if before and (kept := settings.run(lambda cloud: _references(cloud, name))) is not None:
        if kept:
            errors.say(
                safe(f"the name {name} stays in {describe_references(kept)}, and is reserved until you remove it there")
            )
        if ended := before - kept:
            errors.say(safe(f"{name} was removed from {describe_references(ended)}"))


async def _references(cloud: "Cloud", name: str) -> "set[Reference] | None":
    """Return the topology's references to a VM, or None if they cannot be read, which must not fail a deletion."""
    from plasmacloud.common.network_model.references import references_to
    from plasmacloud.common.network_model.state import NetworkState

    try:
        return references_to(NetworkState((await cloud.state("networks", vm=name)).view).topology, name)
    except PlasmaError:
        return None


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
def migrate(settings: CloudSettings, name: str, to: str, with_disk: bool, cancel: bool, **waiting: Any) -> None:
    """Live-migrate a VM to another host.

    Its memory is copied, then the guest is paused briefly and resumes on the target. If anything fails before the
    switchover, the VM keeps running on the source. Ctrl-C ends the command but not the migration. Without --within,
    the command waits for as long as the copy advances.
    """
    from plasmacloud.vmc.service.convergence import has_moved, has_stayed

    if cancel and to:
        raise click.UsageError("--to and --cancel cannot be used together")
    if cancel:
        carry_out(settings, name, lambda cloud: cloud.cancel_migration(name), arrived=has_stayed, **waiting)
        return
    waiting["by_progress"] = is_default("within")
    carry_out(settings, name, lambda cloud: cloud.migrate(name, to, with_disk=with_disk), arrived=has_moved, **waiting)
    if with_disk and waiting["wait"]:
        from plasmacloud.cli.vm.disk_wait import follow_disk

        settings.run(lambda cloud: follow_disk(cloud, name, waiting["within"], by_progress=waiting["by_progress"]))


@vm.command(epilog=examples("plasma vm stop web1 && plasma vm rename web1 shop1"))
@click.argument("name", shell_complete=completion.vms)
@click.argument("new_name", metavar="NEW")
@project_command("name")
def rename(settings: CloudSettings, name: str, new_name: str) -> None:
    """Rename a stopped VM. It keeps its disks, snapshots and addresses."""
    from plasmacloud.identity.projects import project_of, qualify

    new_name = qualify(new_name, project_of(name))
    settings.run(lambda cloud: cloud.rename(name, new_name))
    print_result({"name": new_name, "renamed_from": name}, settings.output, f"{name} is now called {new_name}")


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
    """Return the time that the user has given the guest, or 0 to leave that to the VM and its host."""
    is_default = click.get_current_context().get_parameter_source("within") is ParameterSource.DEFAULT
    return 0.0 if is_default else within_s


def carry_out(settings: CloudSettings, name: str, order: Order, *, takes_room: bool = False, **waiting: Any) -> None:
    """Submit a request, print its progress, and print the result.

    With ``takes_room``, warn if the cluster can no longer survive the loss of a host. `_complete` takes ``waiting``.
    """

    async def work(cloud: "Cloud") -> None:
        result = await _complete(settings, cloud, name, order, **waiting)
        if takes_room:
            await warn_of_risk(cloud)
        if settings.output != "table":
            emit(result, settings.output)

    settings.share_reads()
    settings.run(work)


async def _complete(
    settings: CloudSettings,
    cloud: "Cloud",
    name: str,
    order: Order,
    *,
    wait: bool,
    within: float,
    arrived: Arrived | None = None,
    shuts_down: bool = False,
    by_progress: bool = False,
    began_s: float | None = None,
) -> dict[str, object]:
    """Submit a request and follow it. Return the result as plain data, and print it if the output is a table.

    ``arrived`` defaults to `has_converged`. With ``shuts_down``, the default wait covers the guest's shutdown.
    """
    from plasmacloud.vmc.service.vm_state import state_of, was_powered_off

    result: dict[str, object]
    if wait:
        add_stop_timeout = shuts_down and within == DEFAULT_WITHIN_S  # Scripts also spell out the default.
        inventory, took_s = await follow(
            cloud, name, order, within, arrived, add_stop_timeout=add_stop_timeout, by_progress=by_progress
        )
        took_s = took_s if began_s is None else time.monotonic() - began_s
        vm = inventory.vms.get(name)
        state = "deleted" if vm is None else state_of(vm, inventory)
        host = vm.owner.host if vm is not None and vm.owner is not None else ""
        outcome = {"powered_off": vm is not None and was_powered_off(vm)} if shuts_down else {}
        result = {"name": name, "state": state, **outcome, "host": host or None, "seconds": round(took_s, 3)}
        text = f"{name} is {state}{f' on {host}' if host else ''} after {format_duration(took_s)}"
    else:
        result, text = {"name": name, "uuid": (await order(cloud)).uuid, "state": "ordered"}, f"{name}: requested"
    if settings.output == "table":
        click.echo(text)
    return result
