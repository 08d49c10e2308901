"""The options that tell an API server or a console where backups of VMs are kept."""

from pathlib import Path
from typing import TYPE_CHECKING

from plasmacloud.cli.common.options import FILE, option, options

if TYPE_CHECKING:
    from plasmacloud.operations.api.backup_routes import BackupTarget


backup_options = options(
    option("--backup-to", metavar="PLACE", help="Let users back up and restore VMs in this destination."),
    option("--backup-key-file", type=FILE, help="The encryption key of the backups in --backup-to."),
    option("--backup-s3-credentials", type=FILE, help="S3 endpoint and keys for --backup-to."),
    option("--backup-unencrypted", is_flag=True, help="Let --backup-to do without a key."),
)


def backup_target(
    backup_to: str | None, backup_key_file: Path | None, backup_s3_credentials: Path | None, backup_unencrypted: bool
) -> "BackupTarget | None":
    """Return the destination that the options name, if any. It is opened only when a request needs it."""
    from plasmacloud.operations.api.backup_routes import BackupTarget

    return BackupTarget(backup_to, backup_key_file, backup_s3_credentials, backup_unencrypted) if backup_to else None
