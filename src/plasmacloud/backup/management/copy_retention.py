"""When the backups in a copy expire, and the records from which that is decided.

The origin of a copy may be hostile, so the rules count from each backup's arrival, by the clock of the machine that
copies. They keep the first arrival of a week or month instead of the last, and they count no backups. A new arrival
therefore displaces nothing until it has itself been in the copy for ``keep_for_s``.
"""

import contextlib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

import msgspec

from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import StorageError, reported_as

RULES: Final = "copy.json"
"""The file at the top level that marks a location as a copy, and holds its `CopyRetention`."""
ARRIVALS: Final = "arrivals.json"
"""The file in each source's folder that maps the names of its backups to the times of their arrival."""


class CopyRetention(msgspec.Struct, frozen=True, kw_only=True):
    """Keeps every backup for ``keep_for_s``, and the first one of so many weeks and months (in UTC)."""

    keep_for_s: float = 30 * 86400.0
    weekly: int = 0
    monthly: int = 12

    def keeps_less_than(self, other: "CopyRetention") -> bool:
        return any(getattr(self, rule) < getattr(other, rule) for rule in self.__struct_fields__)


def find_expired_copies(
    backups: Sequence[Backup], arrivals: Mapping[str, int], rules: CopyRetention, now_ns: int
) -> list[Backup]:
    """Return the backups to delete. The newest one of each identity and set of disks stays permanently."""
    settled: dict[tuple[str, tuple[str, ...]], list[Backup]] = {}
    for backup in sorted(backups, key=lambda each: (arrivals.get(each.name, now_ns), each.name)):
        if now_ns - arrivals.get(backup.name, now_ns) > rules.keep_for_s * 1e9:
            settled.setdefault((backup.identity, backup.excluded), []).append(backup)
    expired = []
    for group in settled.values():
        kept = set[str]()
        for candidates in (group, [each for each in group if each.proven]):
            kept.update(each.name for each in sorted(candidates, key=lambda each: each.taken_ns)[-1:])
            for count, period in ((rules.weekly, "%G-%V"), (rules.monthly, "%Y-%m")):
                first: dict[str, str] = {}
                for each in candidates:
                    first.setdefault(f"{datetime.fromtimestamp(arrivals[each.name] // 10**9, UTC):{period}}", each.name)
                kept.update(list(first.values())[::-1][:count])
        expired += [each for each in group if each.name not in kept]
    return expired


async def read_copy_retention(top: BackupDestination) -> CopyRetention | None:
    """Return the rules that a copy remembers, or None if the location is not a copy. Raises `PlasmaError`."""
    async with top.blobs() as blobs:
        stored = await blobs.read(RULES)
    hint = "replace its content with {}, and pass the --keep options again"
    with reported_as(StorageError, f"{top}/{RULES} is corrupt", msgspec.MsgspecError, hint=hint):
        return None if stored is None else msgspec.json.decode(stored, type=CopyRetention)


async def read_arrivals(place: BackupDestination) -> dict[str, int]:
    """Return when each backup arrived. A backup without an entry counts as new, so a lost file deletes nothing."""
    async with place.blobs() as blobs:
        with contextlib.suppress(msgspec.MsgspecError):
            return msgspec.json.decode(await blobs.read(ARRIVALS) or b"", type=dict[str, int])
    return {}
