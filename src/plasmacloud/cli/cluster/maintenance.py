"""`plasma upgrade` and `plasma lab drill`: this machine goes down on purpose."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.local_endpoints import VARIABLE
from plasmacloud.cli.common.settings import Duration
from plasmacloud.cli.vm.commands import safe
from plasmacloud.cluster.machine_config import DEFAULT_FILE, MachineConfig, read_machine

if TYPE_CHECKING:
    from plasmacloud.operations.maintenance.machine import Site

T = TypeVar("T")
_CONFIG = click.option(
    "--config",
    envvar=VARIABLE,
    type=click.Path(path_type=Path, dir_okay=False),
    default=DEFAULT_FILE,
    show_default=True,
    help="This machine's file of `plasma server`.",
)


def _duration(flag: str, default: str, text: str) -> Callable[[Callable[..., T]], Callable[..., T]]:
    return click.option(flag, type=Duration(), default=default, show_default=True, metavar="TIME", help=text)


@click.command(
    epilog=examples(
        "plasma upgrade --to plasmacloud-0.3.0-py3-none-any.whl --dry-run",
        "plasma upgrade --to plasmacloud-0.3.0-py3-none-any.whl",
    )
)
@click.option(
    "--to",
    "source",
    type=click.Path(exists=True, path_type=Path),
    required=True,
    metavar="WHEEL",
    help="The new release: a wheel, or a virtual environment that has it.",
)
@click.option("--dry-run", is_flag=True, help="Install it beside what runs, check it, and say what would happen.")
@_duration("--within", "10m", "Until all roles are ready and all disks in sync again; else it is taken back.")
@_duration("--steady", "15s", "For so long all has to stay well.")
@click.option("--again", is_flag=True, help="Try a release that has failed on some machine.")
@_CONFIG
def upgrade(source: Path, dry_run: bool, within: float, steady: float, again: bool, config: Path) -> None:
    """Upgrade this machine: VMs away, the new release on trial, VMs back.

    Enter it on every machine, at the same time if you like: they take turns. A release with which a machine is not well
    in time is taken back, and no other machine tries it. So it is when this command is interrupted or killed.

    Exit code 1: it was taken back. 3: nothing was done. 9: the machine is not well, and stays drained.
    """
    from plasmacloud.cluster.supervisor.releases import LINK
    from plasmacloud.operations.maintenance.installation import check_release, install
    from plasmacloud.operations.maintenance.upgrade import Upgrade
    from plasmacloud.vmc.controller.drain import departures

    machine = _own_machine(config)
    errors.say(f"preparing {source.name}")
    release = install(source, machine.directory / "releases")
    check_release(release, config)

    async def work(site: "Site") -> None:
        job = Upgrade(site, release, within_s=within, steady_s=steady, again=again)
        if not dry_run:
            await job.run()
        if job.done:
            click.echo(f"{site.name} runs {job.name}; its command is {site.run_dir / LINK}/bin/plasma")
            return
        await job.check()
        inventory = site.cloud.look().inventory
        for vm, choice in departures(inventory, site.name).items() if site.name in inventory.hosts else ():
            click.echo(safe(f"{vm} would move to {choice.host}, and back" if choice.host else f"{vm}: {choice.why}"))
        click.echo(f"{site.name} would start {job.name} on trial")

    try:
        _on_site(machine, work)
    except KeyboardInterrupt:
        errors.say(f"a trial is taken back; if {machine.name} is drained, it stays so. With --again this goes on")
        raise


@click.command(epilog=examples("plasma lab drill host-death", "plasma lab drill host-death --max-vms 10 --yes"))
@click.argument("scenario", type=click.Choice(["host-death"]), expose_value=False)
@click.option("--max-vms", type=click.IntRange(min=1), default=3, show_default=True, help="Refuse if more run here.")
@_duration("--within", "30s", "Until its VMs run elsewhere; then the machine starts again in any case.")
@_duration("--rejoin", "10m", "Until it is well again, and all disks are in sync.")
@click.option("--yes", is_flag=True, help="Do not ask.", allow_from_autoenv=False)
@_CONFIG
def drill(max_vms: int, within: float, rejoin: float, yes: bool, config: Path) -> int:
    """Kill everything that THIS machine runs for its cloud, for real, and record how its VMs come back.

    Its guests lose what they have not written, as in a power cut. It is refused unless `plasma status` says that any
    machine may die. The machine starts again by itself, also when this command is killed.
    """
    from plasmacloud.operations.maintenance.drill import check_drill, run_drill

    async def check(site: "Site") -> list[str]:
        return check_drill(site, max_vms)

    machine = _own_machine(config)
    vms = _on_site(machine, check)
    errors.say(safe(f"{machine.name} will be killed, and these VMs with it: {', '.join(vms)}"))
    if not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("there is no terminal to ask on: say --yes")
        click.confirm("Go on?", abort=True, err=True)
    done = _on_site(machine, lambda site: run_drill(site, vms, within, rejoin))
    if done.problem:
        click.echo(safe(f"FAIL  {done.problem}"))
        return ExitCode.FAILED
    click.echo(f"PASS  its VMs ran elsewhere after {done.took_ns / 1e9:.1f} s, and {machine.name} is well again")
    return ExitCode.OK


def _own_machine(config: Path) -> MachineConfig:
    """Raises `ConfigError`."""
    machine, _ = read_machine(config, lambda _roles: ())
    if not os.access(machine.run_dir, os.W_OK):
        raise ConfigError(f"cannot write to {machine.run_dir}", hint="run it as whoever runs `plasma server` here")
    return machine


def _on_site(machine: MachineConfig, work: "Callable[[Site], Awaitable[T]]") -> T:
    from plasmacloud.cli.cluster.startup import connect
    from plasmacloud.operations.health.snapshot_watcher import follow
    from plasmacloud.operations.maintenance.machine import Site

    async def main() -> T:
        async with connect(machine) as client, follow(client) as cloud:
            return await work(Site(machine, client, cloud, lambda text: errors.say(safe(text))))

    return asyncio.run(main())
