"""The backup retention policy. No I/O."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, Protocol, TypeVar

import msgspec

from plasmacloud.backup.records import BY_COMMAND, BY_SCHEDULE, BY_USER, Backup

_KEPT_FAILURES: Final = 2
_CLOCK_NS: Final = 60 * 10**9


class _Dated(Protocol):
    @property
    def taken_ns(self) -> int: ...


_T = TypeVar("_T", bound=_Dated)


class Retention(msgspec.Struct, frozen=True, kw_only=True):
    """How many backups to keep: the ``last`` ones, and the newest of so many days, weeks and months (in UTC)."""

    last: int = 14
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    def at_least(self, other: "Retention") -> "Retention":
        """Return rules that keep everything that either keeps."""
        return Retention(**{rule: max(getattr(self, rule), getattr(other, rule)) for rule in self.__struct_fields__})


def find_prunable(backups: Sequence[Backup], series: str, keep: int | Retention, now_ns: int) -> list[Backup]:
    """Return the backups that a run of ``series`` deletes.

    Each series is counted separately, so manual backups never displace scheduled ones. A source's regular series is
    the schedule's, or without a schedule that of `plasma backup run`. It continues the backups of earlier releases,
    and its runs also prune the manual series. A user's request prunes nothing.
    """
    regular = BY_SCHEDULE if any(each.series == BY_SCHEDULE for each in backups) else BY_COMMAND
    pruned = {regular, BY_COMMAND, BY_USER} if series == regular else {series} - {BY_USER}
    groups = ([each for each in backups if (each.series or regular) == name] for name in sorted(pruned))
    return [each for group in groups for each in find_expired(group, keep, now_ns)]


def find_expired(backups: Sequence[Backup], keep: int | Retention, now_ns: int | None = None) -> list[Backup]:
    """Return the backups to delete, newest first.

    The rules count only periods that have a backup, so neither an outage nor a wrong clock expires everything. Backups
    that failed their test restore do not displace others. The newest verified backup is always kept, and so are backups
    dated after ``now_ns``, and those of an earlier VM, bucket or cluster with the same name. A partly damaged
    backup stays as long as an intact one would, because it may have the only copy of its other data. So does one whose
    data was read back intact, but which did not boot.
    """
    rules = Retention(last=keep) if isinstance(keep, int) else keep
    dated = [each for each in backups if now_ns is None or each.taken_ns <= now_ns + _CLOCK_NS]
    dated.sort(key=lambda each: each.taken_ns, reverse=True)
    own = [each for each in dated if each.identity in ("", dated[0].identity)]
    kept = [each for each in own if each.proven][:1]
    kept += [each for each in own[: max(rules.last, 1)] if each.failed][:_KEPT_FAILURES]
    kept += select_kept([each for each in own if not each.failed], rules)
    kept += select_kept([each for each in own if not each.failed or each.partial], rules)
    kept += select_kept([each for each in own if not each.failed or each.read_all_ns], rules)
    names = {each.name for each in kept}
    return [each for each in own if each.name not in names]


def select_kept(newest_first: list[_T], rules: Retention) -> list[_T]:
    """Return the backups or snapshots that one of the rules keeps."""
    kept = newest_first[: max(rules.last, 1)]
    for count, period in ((rules.daily, "%F"), (rules.weekly, "%G-%V"), (rules.monthly, "%Y-%m")):
        newest: dict[str, _T] = {}
        for each in newest_first:
            newest.setdefault(datetime.fromtimestamp(each.taken_ns // 10**9, UTC).strftime(period), each)
        kept += list(newest.values())[:count]
    return kept


def space_to_reserve(backups: Sequence[Backup], rules: Retention) -> int:
    """Return the bytes that a source with these full backups, newest first, needs to keep taking them."""
    to_come = max(0, rules.last + rules.daily + rules.weekly + rules.monthly - len(backups))
    return backups[0].size_bytes * (2 + min(to_come, Retention().last)) if backups else 0
