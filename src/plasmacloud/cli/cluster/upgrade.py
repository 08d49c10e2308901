"""`plasma cluster upgrade`: upgrade all machines with one command."""

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.cli.cluster.maintenance import CONFIG, TRIAL_OPTIONS, on_site, own_machine
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option

if TYPE_CHECKING:
    from plasmacloud.operations.maintenance.machine import Site


@click.command(
    epilog=examples(
        "plasma cluster upgrade plasmacloud_0.8.0-1+deb12_amd64.deb --dry-run",
        "plasma cluster upgrade plasmacloud_0.8.0-1+deb12_amd64.deb --ssh 'ssh -p 2222'",
    )
)
@click.argument("source", metavar="RELEASE", type=click.Path(exists=True, path_type=Path))
@option(
    "--dry-run", is_flag=True, help="Install and check the release everywhere, and print the order of the machines."
)
@option("--parallel", type=click.IntRange(min=1), help="The most machines to upgrade at once.  [default: a quarter]")
@option(
    "--ssh",
    default="ssh",
    metavar="COMMAND",
    help="How to log in as root. The command gets a machine's address and a shell command as its last arguments.",
)
@TRIAL_OPTIONS
@CONFIG
def upgrade(
    *,
    source: Path,
    dry_run: bool,
    parallel: int | None,
    ssh: str,
    within: float,
    steady: float,
    again: bool,
    config: Path,
) -> None:
    """Upgrade all machines to RELEASE, while the VMs keep running.

    RELEASE is a Debian package or a wheel, which is copied to each machine and verified there, or a virtual environment
    that has the same path on all machines. Run the command as root on any machine. It logs in to the others with SSH,
    because a machine's certificate does not permit installing software. A login other than root must be allowed to use
    sudo without a password.

    One machine tries the release first. The others follow in groups that the cluster can do without. The command stops
    at the first failure, and continues where it stopped when you repeat it.

    Exit codes: 3, no machine was taken down; 9, some machines are not upgraded.
    """
    from plasmacloud.operations.maintenance.rollout.coordinator import Rollout
    from plasmacloud.operations.maintenance.rollout.logins import Logins

    try:
        login = shlex.split(ssh) or ["ssh"]
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--ssh") from error
    machine = own_machine(config)
    logins, flags = Logins(source, machine, config, login), (f"--within={within:f}s", f"--steady={steady:f}s")

    async def work(site: "Site") -> str:
        return await Rollout(site, logins, flags, parallel=parallel, within_s=within).run(dry_run=dry_run, again=again)

    try:
        click.echo(f"all machines {'can run' if dry_run else 'run'} {on_site(machine, work)}")
    except KeyboardInterrupt:
        say("interrupted: machines that have begun their upgrade finish it; repeat the command for the others")
        raise
