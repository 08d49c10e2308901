"""The options that tell an API server or a console where backups of VMs are kept."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from plasmacloud.operations.api.backup_routes import BackupTarget

_FILE = click.Path(dir_okay=False, path_type=Path)


def backup_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that `backup_target` takes."""
    options = (
        click.option("--backup-to", metavar="PLACE", help="Let users back up and restore VMs in this destination."),
        click.option("--backup-key-file", type=_FILE, help="The encryption key of the backups in --backup-to."),
        click.option("--backup-s3-credentials", type=_FILE, help="S3 endpoint and keys for --backup-to."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def backup_target(
    backup_to: str | None, backup_key_file: Path | None, backup_s3_credentials: Path | None
) -> "BackupTarget | None":
    """Return the destination that the options name, if any. It is opened only when a request needs it."""
    from plasmacloud.operations.api.backup_routes import BackupTarget

    return BackupTarget(backup_to, backup_key_file, backup_s3_credentials) if backup_to else None
