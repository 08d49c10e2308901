"""`plasma vm`: launch virtual machines, start, stop and delete them, and see them move."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.output import emit, printable
from plasmacloud.cli.common.settings import Duration, Settings, Size, cluster_command
from plasmacloud.cli.vm.network_option import NETWORK_HELP, NetworkName

if TYPE_CHECKING:
    from plasmacloud.client import Client, Mirror
    from plasmacloud.vmc.model.inventory import Inventory, Vm
    from plasmacloud.vmc.model.records import VmSpec

_MIB = 1 << 20

PRIORITY = click.IntRange(-100, 100)
PRIORITY_HELP = "Who has more gets room, and is started, first."
AFTER_HELP = "A VM that is started before this one, when both are. May be given several times."
SCREEN_HELP = "Serve its display by VNC, for `plasma vm screen`."
HARDWARE_HELP = "Virtual hardware version: 1 is that of 0.2.0; 2 adds a display adapter and disk serial numbers."
SPREAD_HELP = "VMs with the same WORD run on different hosts, as far as there is room."


def safe(text: str) -> str:
    """Words that others have written, without what a terminal would obey."""
    return printable(text.encode(errors="surrogateescape"))


class _VmGroup(LazyGroup):
    """Its commands are listed in the order in which people need them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Without `destroy`, which only explains itself, and without second words for `stop` and `pause`."""
        order = ["launch", "apply", "export", "list", "show", "console", "screen", "forward", "start", "stop"]
        order += ["restart", "pause", "resume", "migrate", "set", "delete", "serve"]
        return [name for name in order if name in super(_VmGroup, self).list_commands(ctx)]


@click.group(
    cls=_VmGroup,
    lazy={
        "list": Lazy("plasmacloud.cli.vm.listing:list_vms", "List VMs; --watch tells what happens to them."),
        "show": Lazy("plasmacloud.cli.vm.show:show", "Where a VM is, why, and its last moves."),
        "console": Lazy("plasmacloud.cli.vm.console:console", "Connect to a VM's serial console."),
        "screen": Lazy("plasmacloud.cli.vm.screen:screen", "See the screen of a VM, with any VNC viewer."),
        "forward": Lazy("plasmacloud.cli.vm.forward:forward", "Reach TCP ports of a VM from this machine."),
        "set": Lazy(
            "plasmacloud.cli.vm.update:set_vm", "Change a VM: its size, its priority, and before whom it starts."
        ),
        "serve": Lazy("plasmacloud.cli.vm.serve:serve", "Serve the HTTP API."),
        "apply": Lazy("plasmacloud.cli.vm.apply:apply", "Make VMs as a file describes them."),
        "export": Lazy("plasmacloud.cli.vm.export:export", "Print VMs as such a file."),
    },
    epilog=examples(
        "plasma vm launch ticker web1 --memory 64MiB",
        "plasma vm list --watch",
        "plasma vm show web1",
        "plasma vm stop web1",
    ),
)
def vm() -> None:
    """Launch virtual machines and look after them.

    A VM belongs to no host: it runs where there is room, and elsewhere when its host dies.
    """


def _waits(command: Callable[..., Any]) -> Callable[..., Any]:
    """Options of commands whose work goes on after the order is given."""
    within = click.option(
        "--within", type=Duration(), default="60s", show_default=True, metavar="TIME", help="How long to wait for it."
    )
    wait = click.option("--wait/--no-wait", default=True, help="Return when it is done, or when it is ordered.")
    return wait(within(command))


@vm.command(
    epilog=examples(
        "plasma vm launch ticker web1",
        "plasma vm launch linux db1",
        "plasma vm launch debian db2 --cpus 2 --memory 4GiB --disk 20GiB",
        "plasma vm launch ticker later --stopped",
        "plasma vm launch debian web2 --memory 1GiB --network lan --cloud-init web.yaml",
        "plasma vm launch ticker shop1 --after db1 --spread shop --priority 10",
    )
)
@click.argument("image")
@click.argument("name")
@click.option("--cpus", type=click.IntRange(1, 1024), default=1, show_default=True, help="Virtual processors.")
@click.option(
    "--memory",
    type=Size(),
    default="64MiB",
    show_default=True,
    metavar="SIZE",
    help="Memory. The default is 1GiB for an image file above 64MiB, and 128MiB for the built-in image linux.",
)
@click.option("--disk", type=Size(), default="0", metavar="SIZE", help="Size of its disk; if not given, the image's.")
@click.option("--pool", default="default", show_default=True, help="Where its disk lies.")
@click.option("--stopped", is_flag=True, help="Do not start it yet.")
@click.option("--priority", type=PRIORITY, default=0, show_default=True, help=PRIORITY_HELP)
@click.option("--after", multiple=True, metavar="NAME", shell_complete=completion.vms, help=AFTER_HELP)
@click.option("--spread", default="", metavar="WORD", help=SPREAD_HELP)
@click.option("--network", type=NetworkName(), default="none", show_default=True, metavar="NAME", help=NETWORK_HELP)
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
@_waits
@cluster_command
def launch(
    settings: Settings,
    image: str,
    name: str,
    cpus: int,
    memory: int,
    disk: int,
    pool: str,
    stopped: bool,
    priority: int,
    after: tuple[str, ...],
    spread: str,
    network: str,
    screen: bool,
    hardware: int | None,
    cloud_init: Path | None,
    within: float,
    wait: bool,
) -> None:
    """Make a VM called NAME from IMAGE, and start it.

    Says what happens, and returns when the VM runs. A VM that cannot run yet keeps trying, also after --within.
    """
    if memory < _MIB:
        raise click.UsageError("a VM has at least 1MiB of memory")
    from plasmacloud.vmc.model.cloud_init import read_seed

    memory_given = click.get_current_context().get_parameter_source("memory") is not ParameterSource.DEFAULT
    seed = None if cloud_init is None else read_seed(cloud_init)

    async def order(client: "Client") -> "VmSpec":
        from plasmacloud.vmc.model.hardware import NEWEST
        from plasmacloud.vmc.service import vms

        spec = await vms.launch(
            client,
            image,
            name,
            cpus=cpus,
            memory_mib=-(-memory // _MIB) if memory_given else None,
            disk_bytes=disk,
            pool=pool,
            running=not stopped,
            priority=priority,
            after=after,
            spread=spread,
            network=network,
            screen=screen,
            hardware=hardware,
            cloud_init=seed,
        )
        if hardware is None and spec.hardware < NEWEST:
            errors.say(
                f"{name} gets hardware version {spec.hardware}, because not every host supports version {NEWEST}; "
                "an image that needs a display adapter needs --screen"
            )
        return spec

    _carry_out(settings, name, order, within, wait=wait and not stopped, takes_room=not stopped)


@vm.command(epilog=examples("plasma vm start web1"))
@click.argument("name", shell_complete=completion.vms)
@_waits
@cluster_command
def start(settings: Settings, name: str, within: float, wait: bool) -> None:
    """Start a VM that is stopped, or that has failed too often."""
    from plasmacloud.vmc.service import vms

    _carry_out(settings, name, lambda client: vms.start(client, name), within, wait=wait, takes_room=True)


@vm.command(epilog=examples("plasma vm stop web1", "plasma vm stop web1 --force"))
@click.argument("name", shell_complete=completion.vms)
@click.option("--force", is_flag=True, help="Cut the power.")
@_waits
@cluster_command
def stop(settings: Settings, name: str, force: bool, within: float, wait: bool) -> None:
    """Ask a VM's guest to shut down, and wait until it has."""
    from plasmacloud.vmc.service import vms

    _carry_out(settings, name, lambda client: vms.stop(client, name, force=force), within, wait=wait)


vm.add_command(stop, "shutdown")


@vm.command(epilog=examples("plasma vm restart web1"))
@click.argument("name", shell_complete=completion.vms)
@_waits
@cluster_command
def restart(settings: Settings, name: str, within: float, wait: bool) -> None:
    """Ask a VM's guest to shut down, and start it anew.

    It stays on its host if there is room for it. One that does not shut down loses its power after the host's
    --stop-timeout.
    """
    from plasmacloud.vmc.service import vms

    _carry_out(settings, name, lambda client: vms.restart(client, name), within, wait=wait)


@vm.command(epilog=examples("plasma vm pause web1", "plasma vm resume web1"))
@click.argument("name", shell_complete=completion.vms)
@_waits
@cluster_command
def pause(settings: Settings, name: str, within: float, wait: bool) -> None:
    """Stop a VM's processors. It keeps its memory and its host, and goes on with `plasma vm resume`.

    Also `plasma vm suspend`. If its host dies, the VM boots on another one, and is paused there at once.
    """
    from plasmacloud.vmc.service import vms

    _carry_out(settings, name, lambda client: vms.pause(client, name), within, wait=wait)


vm.add_command(pause, "suspend")


@vm.command(epilog=examples("plasma vm resume web1"))
@click.argument("name", shell_complete=completion.vms)
@_waits
@cluster_command
def resume(settings: Settings, name: str, within: float, wait: bool) -> None:
    """Let a paused VM go on where it was."""
    from plasmacloud.vmc.service import vms

    _carry_out(settings, name, lambda client: vms.pause(client, name, paused=False), within, wait=wait)


@vm.command(epilog=examples("plasma vm delete web1", "plasma vm delete web1 --force"))
@click.argument("name", shell_complete=completion.vms)
@click.option("--force", is_flag=True, help="Also if it runs: cut its power first.")
@_waits
@cluster_command
def delete(settings: Settings, name: str, force: bool, within: float, wait: bool) -> None:
    """Delete a VM that does not run, and its disk, for good."""
    from plasmacloud.vmc.service import vms

    _carry_out(settings, name, lambda client: vms.delete(client, name, force=force), within, wait=wait)


@vm.command(
    epilog=examples(
        "plasma vm migrate web1             # where there is most room",
        "plasma vm migrate web1 --to h2",
        "plasma vm migrate web1 --cancel    # it stays where it is",
    )
)
@click.argument("name", shell_complete=completion.vms)
@click.option("--to", default="", metavar="HOST", shell_complete=completion.hosts, help="The host to move to.")
@click.option("--with-disk", is_flag=True, help="Its disk follows it from now on, where hosts serve disks.")
@click.option("--cancel", is_flag=True, help="Break its move off.")
@_waits
@cluster_command
def migrate(settings: Settings, name: str, to: str, with_disk: bool, cancel: bool, within: float, wait: bool) -> None:
    """Move a VM to another host while it runs.

    Its memory is copied; then the guest stands still for a moment, and goes on over there. If anything goes wrong
    before that, it runs on where it is. Ctrl-C ends the command, not the move.
    """
    from plasmacloud.vmc.service import vms
    from plasmacloud.vmc.service.convergence import has_moved, has_stayed

    if cancel and to:
        raise click.UsageError("--to and --cancel contradict each other")
    if cancel:
        _carry_out(settings, name, lambda client: vms.stay(client, name), within, wait=wait, arrived=has_stayed)
        return
    _carry_out(
        settings,
        name,
        lambda client: vms.migrate(client, name, to, with_disk=with_disk),
        within,
        wait=wait,
        arrived=has_moved,
    )
    if with_disk and wait:
        from plasmacloud.cli.vm.disk_wait import follow_disk

        settings.run(lambda client: follow_disk(client, name, within))


@vm.command(hidden=True, context_settings={"ignore_unknown_options": True, "help_option_names": []})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def destroy(arguments: tuple[str, ...]) -> NoReturn:
    """Does nothing: the word cuts the power in one tool, and deletes disks in another."""
    raise _Ambiguous(
        "`plasma vm destroy` does nothing",
        hint="`plasma vm stop --force NAME` cuts the power; `plasma vm delete NAME` deletes a VM with its disk",
    )


class _Ambiguous(PlasmaError):
    """A word that means different things to different people."""

    exit_code = ExitCode.USAGE


# What an order comes to


class NotYet(PlasmaError):
    """The order is given, and goes on being carried out; the time to wait for it is over."""

    exit_code = ExitCode.FAILED


def _carry_out(
    settings: Settings,
    name: str,
    order: "Callable[[Client], Awaitable[VmSpec]]",
    within_s: float,
    *,
    wait: bool,
    arrived: "Callable[[Vm | None, VmSpec], bool] | None" = None,
    takes_room: bool = False,
) -> None:
    """Give the order, say what happens, and show how it ends. ``arrived``: when that is; else `has_arrived`.

    ``takes_room``: say so if no host can be spared any more.
    """
    from plasmacloud.vmc.service.vm_state import state_of
    from plasmacloud.vmc.service.vms import read_inventory

    if not wait:

        async def only_order(client: "Client") -> "VmSpec":
            ordered = await order(client)
            if takes_room:
                warn_of_risk(await read_inventory(client))
            return ordered

        spec = settings.run(only_order)
        if settings.output == "table":
            click.echo(f"{name}: ordered")
        else:
            emit({"name": name, "uuid": spec.uuid, "state": "ordered"}, settings.output)
        return
    inventory, took_s = settings.run(lambda client: follow(client, name, order, within_s, arrived))
    if takes_room:
        warn_of_risk(inventory)
    vm = inventory.vms.get(name)
    state = "deleted" if vm is None else state_of(vm, inventory)
    host = vm.owner.host if vm is not None and vm.owner is not None else ""
    if settings.output != "table":
        emit({"name": name, "state": state, "host": host or None, "seconds": round(took_s, 3)}, settings.output)
        return
    click.echo(f"{name} is {state}{f' on {host}' if host else ''} after {format_duration(took_s)}")


def warn_of_risk(inventory: "Inventory") -> None:
    """One line, if there is a host that must not die now."""
    from plasmacloud.vmc.service.protection import warning

    if text := warning(inventory):
        errors.say(f"{safe(text)} (see `plasma host what-if`)")


async def follow(
    client: "Client",
    name: str,
    order: "Callable[[Client], Awaitable[VmSpec]]",
    within_s: float,
    arrived: "Callable[[Vm | None, VmSpec], bool] | None",
) -> "tuple[Inventory, float]":
    """Until it has arrived. Returns what there is then, and how long it took. Raises `NotYet`."""
    from plasmacloud.vmc.service.convergence import NeverArrives, has_arrived
    from plasmacloud.vmc.service.vms import PREFIXES

    has_ended = arrived or has_arrived
    async with client.mirror(PREFIXES) as mirror:
        progress = _Progress(mirror, name)
        telling = asyncio.create_task(progress.run())
        ordered = None
        try:
            ordered = await order(client)
            while True:
                revision, now = mirror.revision, progress.tell()
                if has_ended(now.vms.get(name), ordered):
                    return now, progress.passed_s
                if progress.passed_s >= within_s:
                    raise NotYet(f"{_how_far(now, name)} after {format_duration(within_s)}", hint=_see(name))
                await mirror.changed(revision, within_s - progress.passed_s)
        except NeverArrives as error:
            raise NotYet(safe(str(error)), hint=_see(name)) from error
        except asyncio.CancelledError:  # Ctrl-C
            if ordered is not None:
                errors.say(f"what you have ordered for {name} goes on; {_see(name)}")
            raise
        finally:
            telling.cancel()
            await asyncio.wait([telling])


class _Progress:
    """Says what happens to a VM, as soon as it does: also while the order is still under way."""

    def __init__(self, mirror: "Mirror", name: str) -> None:
        from plasmacloud.vmc.model.inventory import InventoryReader

        self._mirror = mirror
        self._name = name
        self._reader = InventoryReader()
        self._last = self._reader.read(mirror.view)
        self._began_s = asyncio.get_running_loop().time()

    @property
    def passed_s(self) -> float:
        return asyncio.get_running_loop().time() - self._began_s

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            revision = self._mirror.revision
            self.tell()
            await self._mirror.changed(revision)

    def tell(self) -> "Inventory":
        """What has not been said yet. Returns what there is now."""
        from plasmacloud.vmc.service.events import news

        now = self._reader.read(self._mirror.view)
        for each in news(self._last, now):
            if (each.kind, each.name) == ("vm", self._name):
                errors.say(f"{format_duration(self.passed_s):>8}  {safe(each.what)}")
        self._last = now
        return now


def _how_far(inventory: "Inventory", name: str) -> str:
    from plasmacloud.vmc.service.vm_state import reason_of, state_of

    vm = inventory.vms.get(name)
    if vm is None:
        return f"{name} is gone"
    reason = reason_of(vm, inventory)
    return f"{name} is still {state_of(vm, inventory)}{f' ({safe(reason)})' if reason else ''}"


def _see(name: str) -> str:
    return f"see `plasma vm show {name}`"
