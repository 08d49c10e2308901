"""`plasma drive`: tell the services that a drive was replaced."""

import os
from pathlib import Path

import click

from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FOLDER


@click.group(cls=LazyGroup, epilog=examples("plasma drive replaced /srv/pool"))
def drive() -> None:
    """Manage the drives that hold data directories."""


@drive.command(epilog=examples("plasma drive replaced /srv/pool", "plasma drive replaced /mnt/nas/backups"))
@click.argument("directory", type=FOLDER)
def replaced(directory: Path) -> None:
    """Allow a service to use a data directory whose drive was replaced.

    A service refuses a directory that it has used before and that is now empty or holds other data, because that
    usually means that a drive is not mounted. Mount the new drive first, and then run this command on the same machine.
    It deletes nothing. The service rebuilds the missing data from the other machines, where they have it.
    """
    from plasmacloud.base.files.identity import accept_replacement

    accept_replacement(directory)
    mount = next(path for path in (directory.resolve(), *directory.resolve().parents) if os.path.ismount(path))
    click.echo(f"{directory} is accepted as a replacement. It is on the file system mounted at {mount}.")
