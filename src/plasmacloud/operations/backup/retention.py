"""Which backups may go."""

from collections.abc import Sequence

from plasmacloud.operations.backup.records import Backup


def find_superfluous(backups: Sequence[Backup], keep: int) -> list[Backup]:
    """All but the newest ``keep``, and never the newest one that was proven by a trial."""
    newest_first = sorted(backups, key=lambda backup: backup.taken_ns, reverse=True)
    proven = next((backup for backup in newest_first if backup.proven), None)
    return [backup for backup in newest_first[max(keep, 1) :] if backup is not proven]
