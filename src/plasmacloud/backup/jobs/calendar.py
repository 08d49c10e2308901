"""The times at which a job runs, written as a subset of the calendar events of systemd and Proxmox. No I/O."""

import itertools
import re
from collections.abc import Iterator, Sequence
from datetime import datetime, time, timedelta
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from dateutil.rrule import DAILY, rrule

from plasmacloud.base.errors import ConfigError

_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_PERIODS: Final = {"hourly": "*:00", "daily": "", "weekly": "mon", "monthly": "*-*-1"}
_EVENT: Final = re.compile(
    r"(?:(?P<weekdays>[a-z][a-z,.-]*) )?(?:\*-\*(?P<sign>[-~])(?P<days>\S+) )?(?:(?P<hours>\S+):(?P<minutes>\S\S+) )?"
)
_HINT: Final = "write it like 02:30, hourly, '*/4:15', 'mon..fri 21:00', 'monthly 03:00' or '*-*-15 03:00'"
_HORIZON: Final = timedelta(days=800)
"""This is longer than the longest wait for any weekday on any day of the month."""


class Calendar:
    """``[WEEKDAYS] [*-*-DAYS] [HOURS:MINUTES]`` in a time zone. Raises `ConfigError` if either is invalid.

    When the clocks change, a skipped time runs that much later, and a repeated time runs only the first time. A
    schedule for every hour runs in both of the repeated hours.
    """

    def __init__(self, text: str, zone: str = "UTC") -> None:
        try:
            self._zone = ZoneInfo(zone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ConfigError(f"{zone!r} is not a time zone", hint="use a name such as Europe/Berlin") from None
        words = [_PERIODS.get(word, word) for word in text.lower().replace(", ", ",").split()]
        event = _EVENT.fullmatch("".join(f"{word} " for word in words if word))
        try:
            if event is None or not words:
                raise ValueError(text)
            self._weekdays = _values((event["weekdays"] or "*").replace("-", ".."), 0, 6, _WEEKDAYS)
            self._days = [-day if event["sign"] == "~" else day for day in _values(event["days"] or "*", 1, 31)]
            self._hours, self._minutes = _values(event["hours"] or "0", 0, 23), _values(event["minutes"] or "0", 0, 59)
        except ValueError:
            raise ConfigError(f"{text!r} is not a time of day or a schedule", hint=_HINT) from None

    @property
    def runs_per_day(self) -> int:
        return len(self._hours) * len(self._minutes)

    def last_ns(self, now_ns: int) -> int:
        """Return the latest run that is not after ``now_ns``."""
        today = self._day_of(now_ns)
        days = (day for span in (timedelta(days=7), _HORIZON) for day in reversed([*self._dates(today - span, today)]))
        return next(run for day in days for run in reversed(self._runs_on(day)) if run <= now_ns)

    def next_ns(self, now_ns: int) -> int:
        """Return the first run after ``now_ns``."""
        today = self._day_of(now_ns)
        days = self._dates(today - timedelta(days=1), today + _HORIZON)
        return next(run for day in days for run in self._runs_on(day) if run > now_ns)

    def period_s(self, now_ns: int) -> float:
        """Return the longest time between two days on which it runs."""
        today = self._day_of(now_ns)
        days = self._dates(today - _HORIZON, today + _HORIZON)
        return max(later - earlier for earlier, later in itertools.pairwise(days)).total_seconds()

    def _day_of(self, at_ns: int) -> datetime:
        return datetime.combine(datetime.fromtimestamp(at_ns // 10**9, self._zone).date(), time(), self._zone)

    def _dates(self, first: datetime, last: datetime) -> Iterator[datetime]:
        return iter(rrule(DAILY, first, until=last, byweekday=self._weekdays, bymonthday=self._days))

    def _runs_on(self, day: datetime) -> list[int]:
        times = itertools.product(self._hours, self._minutes, (0, 1) if len(self._hours) == 24 else (0,))
        runs = (day.replace(hour=hour, minute=minute, fold=fold) for hour, minute, fold in times)
        return sorted({int(run.timestamp()) * 10**9 for run in runs})


def _values(text: str, lowest: int, highest: int, names: Sequence[str] = ()) -> list[int]:
    """Expand a list of ``*``, values and ranges such as ``8..18``, each with an optional step. Raises `ValueError`."""

    def number(word: str) -> int:
        return [word in (name, name[:3]) for name in names].index(True) if names else int(word)

    values: set[int] = set()
    for item in text.split(","):
        span, has_step, step = item.partition("/")
        start, has_end, end = span.partition("..")
        first = lowest if span == "*" else number(start)
        last = number(end) if has_end else highest if has_step or span == "*" else first
        stride = int(step) if has_step else 1
        if not lowest <= first <= last <= highest or not 1 <= stride <= highest:
            raise ValueError(item)
        values.update(range(first, last + 1, stride))
    return sorted(values)
