"""`plasma host drain`: move all VMs off a host before maintenance, or preview the moves."""

import asyncio
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import Incomplete
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import is_default, option
from plasmacloud.cli.common.output import emit, print_result, safe, table
from plasmacloud.cli.common.settings import Duration
from plasmacloud.cli.vm.progress import WaitTimeout

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.controller.drain import Progress
    from plasmacloud.vmc.model.inventory import Inventory


class _Wait(Duration):
    """A duration that may also be a bare number of seconds, including 0."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, str) and value.isdecimal():
            return float(value)
        return super().convert(value, param, ctx)


@click.command(
    epilog=examples(
        "plasma host drain h1 --dry-run",
        "plasma host drain h1 --reason 'new memory'",
        "plasma host drain h1 --within 0    # start the drain and return",
    )
)
@click.argument("name", shell_complete=completion.hosts)
@option("--reason", default="", metavar="TEXT", help="Reason for the drain; shown with the host.")
@option("--keep-disks", is_flag=True, help="Do not move disks off the host; for short outages.")
@option("--dry-run", is_flag=True, help="Only show where each VM would go, and how long that takes.")
@option(
    "--within",
    "wait_s",
    type=_Wait(),
    default="1h",
    metavar="SECONDS",
    help="How long to wait for the host to become empty. The default counts from the last progress.",
)
@cloud_command
def drain(settings: CloudSettings, name: str, reason: str, keep_disks: bool, dry_run: bool, wait_s: float) -> int:
    """Move all VMs off a host, and place no new VMs on it.

    VMs are live-migrated two at a time. A VM that cannot be migrated is shut down and restarted on another host,
    unless it has the setting require-live-migration. The disks that the host serves move last. If a VM cannot move, it
    keeps running here. The exit code is then 9, and also if the host keeps the only current copy of a disk. The host
    stays drained until `plasma host undrain`, even if this command is interrupted.
    """
    if dry_run:
        return _print_plan(settings, name, keep_disks=keep_disks)
    if wait_s == 0:
        settings.run(lambda cloud: cloud.drain(name, reason, keep_disks=keep_disks))
        print_result({"name": name, "state": "ordered"}, settings.output, f"{name}: drain requested")
        return ExitCode.OK
    following = _DrainWatcher(name, by_progress=is_default("wait_s"))
    try:
        progress = settings.run(lambda cloud: following.run(cloud, reason, wait_s, keep_disks=keep_disks))
    except KeyboardInterrupt:
        if following.ordered:
            errors.say(f"the drain of {name} continues; cancel it with `plasma host undrain {name}`")
        raise
    return _print_result(settings, name, progress, following.only_copies, following.passed_s)


def _print_plan(settings: CloudSettings, name: str, *, keep_disks: bool) -> int:
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.service.drain_forecast import forecast_drain
    from plasmacloud.vmc.service.vms import VmError, no_such_host
    from plasmacloud.vmc.storage.shared.disks.placement import Placement

    state = settings.run(lambda cloud: cloud.state("inventory", "replicas"))
    if not state.complete:
        raise VmError("planning a drain needs a role for all projects", hint=f"see `plasma host show {name}`")
    inventory = state.inventory
    if name not in inventory.hosts:
        raise no_such_host(name, inventory.hosts)
    forecast = forecast_drain(inventory, name)
    choices = forecast.choices
    disks = sorted(Placement(inventory, replica_status_in(state.view)).on_host(name))
    staying = sum(not choice.host for choice in choices.values())
    if settings.output != "table":
        vms = [{"name": vm, "to": choice.host or None, "why": choice.why} for vm, choice in choices.items()]
        rate = forecast.rate
        estimate = {"seconds": forecast.seconds, "bytes_per_second": round(rate.total), "measured": bool(rate.samples)}
        outcome = {"may_restart": forecast.busy, "estimate": estimate} if forecast.seconds else {}
        emit(
            {"name": name, "empty": not staying, "vms": vms, "restarts": forecast.restarts, **outcome}, settings.output
        )
    elif not choices:
        click.echo(f"{name} has no VMs")
    else:
        table(
            ["VM", "GOES TO", "WHY"], [[safe(vm), safe(it.host) or "stays", safe(it.why)] for vm, it in choices.items()]
        )
        for sentence in forecast.sentences():
            errors.say(safe(sentence))
    if disks and not keep_disks and settings.output == "table":
        click.echo(f"disks that will move if their pool has another server: {', '.join(map(safe, disks))}")
    return ExitCode.INCOMPLETE if staying else ExitCode.OK


def _print_result(
    settings: CloudSettings, name: str, progress: "Progress", only_copies: list[str], took_s: float
) -> int:
    """Print where the host's VMs ended up, and return the exit code."""
    incomplete = bool(progress.staying or progress.down or only_copies)
    if settings.output != "table":
        state = "draining" if progress.staying else "drained"
        facts = {key: getattr(progress, key) for key in ("moved", "staying", "down", "restarted", "powered_off")}
        facts["only_copies"] = only_copies
        emit({"name": name, "state": state, "seconds": round(took_s, 3), **facts}, settings.output)
        return ExitCode.INCOMPLETE if incomplete else ExitCode.OK
    if progress.moved:
        table(["VM", "RUNS ON"], [[safe(vm), safe(host)] for vm, host in progress.moved.items()])
    if progress.restarted:
        click.echo(f"VMs that were restarted instead of migrated: {', '.join(map(safe, progress.restarted))}")
    if progress.powered_off:
        click.echo(f"VMs that did not shut down, and were powered off: {', '.join(map(safe, progress.powered_off))}")
    if not incomplete:
        click.echo(f"{name} is drained after {format_duration(took_s)}")
        return ExitCode.OK
    parts = [f"{safe(vm)} keeps running on {name}: {safe(why)}" for vm, why in progress.staying.items()]
    parts += [f"{safe(vm)} is not running: {safe(why)}" for vm, why in progress.down.items()]
    if only_copies:
        vms = ", ".join(map(safe, only_copies))
        needed = f"{name} must stay powered on, because it has the only current copy of the disks of {vms}"
        if not parts:
            raise Incomplete(needed, hint="give these disks a replica on another machine; see `plasma pool list`")
        parts.append(needed)
    hint = f"they will move as soon as a host can take them; cancel the drain with `plasma host undrain {name}`"
    raise Incomplete("\n  ".join([f"not all VMs could be moved off {name}", *parts]), hint=hint)


class _DrainWatcher:
    """Starts a drain and prints the events of the host's VMs until it has finished."""

    def __init__(self, name: str, *, by_progress: bool) -> None:
        self._name = name
        self._by_progress = by_progress
        self._began_with: set[str] = set()
        self.ordered = False
        self.passed_s = 0.0
        self.only_copies: list[str] = []  # the VMs whose disks no other machine can serve

    async def run(self, cloud: "Cloud", reason: str, wait_s: float, *, keep_disks: bool) -> "Progress":
        """Return the final progress of the drain. Raises `WaitTimeout` on timeout."""
        from plasmacloud.cli.vm.disk_wait import wait_for_drained_disks
        from plasmacloud.vmc.controller.drain import DrainWait, progress
        from plasmacloud.vmc.controller.migration import MigrationWatch
        from plasmacloud.vmc.model.inventory import InventoryReader

        clock = asyncio.get_running_loop().time
        began_s = clock()
        reader, wait = InventoryReader(), DrainWait()
        in_force, stall_s, migrations, moved = False, wait_s, MigrationWatch(), 0
        async with cloud.mirror("inventory") as mirror:
            before = reader.read(mirror.view)
            self._note_vms(before)  # A VM may leave before the request is answered.
            self.ordered = True  # from here on, the request may have been stored
            await cloud.drain(self._name, reason, keep_disks=keep_disks)
            while True:
                revision, now = mirror.revision, reader.read(mirror.view)
                self.passed_s = clock() - began_s
                self._note_vms(now)
                drained = self._name in now.hosts and now.hosts[self._name].drained
                so_far = progress(now, self._name, self._began_with)
                if self._by_progress and (migrations.has_advanced(now) or len(so_far.moved) > moved):
                    wait_s, moved = self.passed_s + stall_s, len(so_far.moved)
                if drained and not in_force:
                    to_move = sorted([*so_far.leaving, *so_far.moved])
                    self._say(self._name, f"draining; VMs to move: {', '.join(to_move) or 'none'}")
                self._tell(before, now)
                if in_force and not drained:
                    raise PlasmaError(f"the drain of {self._name} was cancelled by another request")
                before, in_force = now, drained
                if in_force and (wait.is_over(so_far, clock()) or (self.passed_s >= wait_s and not so_far.leaving)):
                    self.only_copies = await wait_for_drained_disks(
                        cloud, self._name, wait_s - self.passed_s, by_progress=self._by_progress
                    )
                    self.passed_s = clock() - began_s
                    return so_far
                if self.passed_s >= wait_s:
                    raise WaitTimeout(
                        f"{self._name} is not empty after {format_duration(wait_s)}: "
                        f"{', '.join(map(safe, so_far.leaving))} not moved yet",
                        hint=f"the drain continues; see `plasma vm list --host {self._name}`",
                    )
                await mirror.changed(revision, min(1.0, wait_s - self.passed_s))

    def _note_vms(self, inventory: "Inventory") -> None:
        self._began_with |= {vm.name for vm in inventory.vms.values() if vm.owner and vm.owner.host == self._name}

    def _tell(self, before: "Inventory", now: "Inventory") -> None:
        from plasmacloud.vmc.service.events import events_between

        for each in events_between(before, now):
            lost = each.kind == "host" and (each.name not in now.hosts or now.hosts[each.name].lease is None)
            if lost or (each.kind == "vm" and each.name in self._began_with):
                self._say(each.name, each.what)

    def _say(self, name: str, what: str) -> None:
        errors.say(f"{format_duration(self.passed_s):>8}  {safe(name)}  {safe(what)}")
