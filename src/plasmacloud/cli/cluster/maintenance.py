"""`plasma cluster upgrade-machine` and `plasma lab drill`: commands that deliberately take this machine down."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm_at_terminal
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.local_endpoints import config_option
from plasmacloud.cli.common.options import option, options
from plasmacloud.cli.common.output import safe
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cluster.machine_config import DEFAULT_DATA, MachineConfig, read_machine

if TYPE_CHECKING:
    from plasmacloud.operations.maintenance.machine import Site

T = TypeVar("T")
CONFIG = config_option(help="Configuration file of `plasma server`.")
TRIAL_OPTIONS = options(
    duration_option(
        "--within", default="10m", help="Roll back if the machine is unhealthy, and no resync advances, for this long."
    ),
    duration_option("--steady", default="15s", help="How long the machine must stay healthy."),
    option("--again", is_flag=True, help="Retry a release that has failed on a machine."),
)


@click.command(
    epilog=examples(
        "plasma cluster upgrade-machine --dry-run    # after installing the new Debian package with apt",
        "plasma cluster upgrade-machine",
        "plasma cluster upgrade-machine --to plasmacloud-0.7.0-cp311-cp311-linux_x86_64.whl",
        "plasma cluster upgrade-machine --back       # until the release level has risen",
    )
)
@option(
    "--to",
    "source",
    type=click.Path(exists=True, path_type=Path),
    metavar="RELEASE",
    help="The new release: a Debian package, a wheel or a virtual environment.  [default: the installed package]",
)
@option("--back", is_flag=True, help="Return to the release that this machine ran before its last upgrade.")
@option("--dry-run", is_flag=True, help="Install and check the release, and print the plan without switching.")
@TRIAL_OPTIONS
@click.option("--wave", multiple=True, hidden=True, help="Each machine that `plasma cluster upgrade` is starting now.")
@CONFIG
def upgrade(
    *,
    source: Path | None,
    back: bool,
    dry_run: bool,
    within: float,
    steady: float,
    again: bool,
    config: Path,
    wave: tuple[str, ...] = (),
) -> None:
    """Upgrade this machine: drain its VMs, start the new release on trial, and move the VMs back.

    `plasma cluster upgrade` does this for all machines. Without SSH, run this command on each: they take turns. If a
    machine does not become healthy in time, the release is rolled back and no other machine tries it. It is also rolled
    back if this command is interrupted or killed.

    A machine can go back to the previous release until the release level rises, which it does after the last machine's
    upgrade. For a trial period, run `plasma cluster level --hold` before that.

    Exit codes: 1, rolled back; 3, nothing was done; 9, the machine is unhealthy and stays drained.
    """
    from plasmacloud.base.release_levels import LEVEL, level_of
    from plasmacloud.cluster.supervisor.releases import LINK, PACKAGED, accepted_release, check_release, read_version
    from plasmacloud.operations.maintenance.installation import install, remove_unused
    from plasmacloud.operations.maintenance.upgrade import Upgrade
    from plasmacloud.vmc.service.drain_forecast import forecast_drain

    machine = own_machine(config)
    if back and source is None:
        source = _previous_environment(machine)
    elif back:
        raise click.UsageError("--back and --to cannot be used together")
    if source is None and not PACKAGED.is_dir():
        raise click.UsageError("the Debian package is not installed, so name the new release with --to")
    errors.say(f"preparing {'the installed package' if source is None else source.name}")
    previous, releases = accepted_release(machine.run_dir), machine.directory / "releases"
    release = install(source or PACKAGED, releases)
    check_release(release, config)
    version = read_version(release)
    back = back or level_of(version) < LEVEL

    async def work(site: "Site") -> None:
        job = Upgrade(site, release, version, within_s=within, steady_s=steady, again=again, back=back, wave=wave)
        if not dry_run:
            await job.run()
        if job.done:
            if release != previous and (removed := remove_unused(releases, keep=(release, previous))):
                site.say(f"removed the old releases {', '.join(removed)}")
            follows = PACKAGED.is_dir() and machine.directory == Path(DEFAULT_DATA)
            command = "" if follows else f"; its command is {site.run_dir / LINK}/bin/plasma"
            if not dry_run and level_of(version) == LEVEL:
                await _report_level(site)
            click.echo(f"{site.name} runs {job.name}{command}")
            return
        await job.check()
        forecast = forecast_drain(site.cloud.current().inventory, site.name)
        for vm, choice in forecast.choices.items():
            click.echo(safe(f"{vm} would move to {choice.host}, and back" if choice.host else f"{vm}: {choice.why}"))
        for vm in forecast.restarts:
            click.echo(safe(f"{vm} would be restarted, because it cannot migrate"))
        for vm in forecast.busy:
            click.echo(safe(f"{vm} might be restarted, because its last migration did not converge"))
        if forecast.seconds:
            click.echo(f"in each direction, the live migrations would take {forecast.describe_duration()}")
        click.echo(
            f"{site.name} would go back to {job.name}" if back else f"{site.name} would start {job.name} on trial"
        )

    try:
        on_site(machine, work)
    except KeyboardInterrupt:
        resume = f"plasma cluster upgrade-machine --again --to {release.environment}"
        errors.say(f"interrupted: a release on trial is rolled back; {machine.name} may stay drained. Resume: {resume}")
        raise


def _previous_environment(machine: MachineConfig) -> Path:
    from plasmacloud.cluster.supervisor.releases import previous_release
    from plasmacloud.operations.maintenance.machine import NotNow

    release = previous_release(machine.run_dir)
    if release is not None and Path(release.python).is_symlink() and not Path(release.python).exists():
        hint = "build that version on this Debian release, and name its package with --to"
        raise NotNow(f"the Python of the previous release {Path(release.environment).name} is gone", hint=hint)
    if release is None or not Path(release.python).exists():
        raise NotNow(f"no previous release is installed on {machine.name}", hint="name its package or wheel with --to")
    return Path(release.environment)


async def _report_level(site: "Site") -> None:
    from plasmacloud.cli.cluster.level import describe_level
    from plasmacloud.client import ClientError
    from plasmacloud.control.cluster_level import advance

    with contextlib.suppress(ClientError):  # The upgrade has succeeded, and the servers raise the level too.
        site.say(describe_level(await advance(site.client)))


@click.command(epilog=examples("plasma lab drill host-death", "plasma lab drill host-death --max-vms 10 --yes"))
@click.argument("scenario", type=click.Choice(["host-death"]), expose_value=False)
@option("--max-vms", type=click.IntRange(min=1), default=3, help="Refuse with more VMs here.")
@duration_option(
    "--within", default="30s", help="Time limit for VM failover; the machine restarts afterwards in any case."
)
@duration_option(
    "--rejoin", default="10m", help="Time limit for the machine to become healthy and all disks to resync."
)
@option("--yes", is_flag=True, help="Do not ask for confirmation.", allow_from_autoenv=False)
@CONFIG
def drill(max_vms: int, within: float, rejoin: float, yes: bool, config: Path) -> int:
    """Kill all PlasmaCloud processes on THIS machine, and record how its VMs fail over.

    This is a real failure: guests lose unwritten data, as in a power cut. The drill refuses to run unless `plasma
    status` reports that any one host may die. The machine's services restart automatically, even if this command is
    killed.
    """
    from plasmacloud.operations.maintenance.drill import check_drill, run_drill

    machine = own_machine(config)
    vms = on_site(machine, lambda site: check_drill(site, max_vms))
    errors.say(safe(f"{machine.name} will be killed, and these VMs with it: {', '.join(vms)}"))
    confirm_at_terminal("Continue?", yes=yes)
    done = on_site(machine, lambda site: run_drill(site, vms, within, rejoin))
    if done.problem:
        click.echo(safe(f"FAIL  {done.problem}"))
        return ExitCode.FAILED
    click.echo(f"PASS  its VMs ran elsewhere after {done.took_ns / 1e9:.1f} s, and {machine.name} is healthy again")
    return ExitCode.OK


def own_machine(config: Path) -> MachineConfig:
    """Read this machine's configuration. Raises `ConfigError` if its run directory is not writable."""
    machine, _ = read_machine(config, lambda _roles: ())
    if not os.access(machine.run_dir, os.W_OK):
        raise ConfigError(f"cannot write to {machine.run_dir}", hint="run this as the user that runs `plasma server`")
    return machine


def on_site(machine: MachineConfig, work: "Callable[[Site], Awaitable[T]]") -> T:
    """Run ``work`` with this machine's view of its cluster."""
    from plasmacloud.cli.cluster.startup import connect
    from plasmacloud.operations.health.snapshot_watcher import follow
    from plasmacloud.operations.maintenance.machine import Site

    async def main() -> T:
        async with connect(machine) as client, follow(client) as cloud:
            return await work(Site(machine, client, cloud, lambda text: errors.say(safe(text))))

    return asyncio.run(main())
