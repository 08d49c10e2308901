"""The backup retention policy."""

from collections.abc import Sequence

from plasmacloud.operations.backup.records import Backup


def find_expired(backups: Sequence[Backup], keep: int) -> list[Backup]:
    """Return the backups to delete: all except the newest ``keep`` and the newest verified one."""
    newest_first = sorted(backups, key=lambda backup: backup.taken_ns, reverse=True)
    proven = next((backup for backup in newest_first if backup.proven), None)
    return [backup for backup in newest_first[max(keep, 1) :] if backup is not proven]
