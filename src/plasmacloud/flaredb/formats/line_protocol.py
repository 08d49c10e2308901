"""Parser for the InfluxDB line protocol. Each field becomes a series ``MEASUREMENT_FIELD``, as in Telegraf.

Booleans become 1 and 0. String fields are skipped and counted. The database becomes a label, so that the points of two
databases never replace each other.
"""

import re
from collections.abc import Iterator
from typing import Final

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.labels import NAME, check_key_size, make_key

NANOSECONDS: Final = {
    "ns": 1,
    "n": 1,
    "us": 10**3,
    "u": 10**3,
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
}
DATABASE_LABEL: Final = "influx_db"
_WORD: Final = r"(?:[^\\,= \n]++|\\.)++"
_VALUE: Final = r'"(?:[^"\\]++|\\[\s\S])*+"|[^, \n"]++'
_LINE: Final = re.compile(
    rf"[ \t]*+(?:#.*+|((?:[^\\, \n]++|\\.)++)((?:,{_WORD}={_WORD})*+) ++"
    rf"({_WORD}=(?:{_VALUE})(?:,{_WORD}=(?:{_VALUE}))*+)(?: ++(-?[0-9]{{1,19}}))?)?[ \t]*+(?:\n|\Z)"
)
_TAG: Final = re.compile(rf",({_WORD})=({_WORD})")
_FIELD: Final = re.compile(rf",?({_WORD})=({_VALUE})")
_ESCAPED: Final = re.compile(r"\\([,= \\])")
_NUMBER: Final = re.compile(r"-?[0-9]++[iu]|[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
_DDL: Final = re.compile("CREATE (?:DATABASE|RETENTION POLICY) ")
_YEAR_1973_MS, _YEAR_2001_MS = 10**11, 10**12
_MAX_PAIRS: Final = 100_000
_BOOLEANS: Final = {"t": 1.0, "true": 1.0, "f": 0.0, "false": 0.0}


def database_label(database: str, retention_policy: str, tenant: str) -> str:
    """Return the value of `DATABASE_LABEL`, which is empty for the database that is named after the tenant.

    InfluxDB 1.8 maps the bucket ``DATABASE/POLICY`` of its version 2 API to the same pair.
    """
    name = (f"{database}/{retention_policy}" if retention_policy else database).removesuffix("/")
    return "" if (name := name.removesuffix("/autogen")) == tenant else name


def read_lines(
    text: str,
    precision: str,
    now_ms: int,
    rejections: Rejections,
    first_line: int = 1,
    *,
    database: str = "",
    unit_ns: int = 10**6,
) -> Iterator[tuple[bytes, int, float]]:
    """Yield the series key, timestamp in ``unit_ns`` and value of each sample. Lines must be separated by line feeds.

    An invalid line is skipped as a whole and noted in ``rejections``. The DDL of InfluxDB's export files is ignored.
    """
    if precision not in NANOSECONDS:
        raise BadData(f"the precision must be one of {', '.join(NANOSECONDS)}")
    at = counted = 0
    while at < len(text):
        line = _LINE.match(text, at)
        end = line.end() if line else text.find("\n", at) + 1 or len(text)
        try:
            if line is None and not _DDL.match(text, at):
                raise BadData("expected MEASUREMENT,TAG=TEXT FIELD=NUMBER TIME")
            yield from _samples(line, precision, now_ms, rejections, database, unit_ns) if line and line[1] else ()
        except (BadData, UnicodeError) as error:
            first_line, counted = first_line + text.count("\n", counted, at), at
            rejections.add(first_line, str(error) if isinstance(error, BadData) else "the line is not UTF-8")
        at = end


def count_collisions(text: str, precision: str, now_ms: int) -> int:
    """Count the samples that InfluxDB would keep, but that share their series and millisecond with another one."""
    exact, truncated = set(), set()
    for key, at_ns, _ in read_lines(text, precision, now_ms, Rejections(), unit_ns=1):
        series = hash(key)  # The keys of one request can be many times its size.
        exact.add((series, at_ns))
        truncated.add((series, at_ns // 10**6))
    return len(exact) - len(truncated)


def _samples(
    line: re.Match[str], precision: str, now_ms: int, rejections: Rejections, database: str, unit_ns: int
) -> Iterator[tuple[bytes, int, float]]:
    """Validate a whole line, and then build its keys one at a time, because each of them repeats the tags."""
    if line[0].count("=") > _MAX_PAIRS:
        raise BadData(f"the line has more than {_MAX_PAIRS} tags and fields")
    labels, samples = {_plain(name): _plain(value) for name, value in _TAG.findall(line[2])}, []
    if database and labels.setdefault(DATABASE_LABEL, database) != database:
        raise BadData(f"the tag {DATABASE_LABEL} is reserved for the name of the database")
    tags = make_key(labels)
    name = make_key({NAME: f"{_plain(line[1])}_"})
    check_key_size(name + tags, rollup=True)  # The writer applies the exact limit.
    at_ns = int(line[4]) * NANOSECONDS[precision] if line[4] else now_ms * 10**6
    if not _YEAR_1973_MS < (at_ms := at_ns // 10**6) < 2 * now_ms:
        for unit in ("s", "ms", "us", "ns"):
            if _YEAR_2001_MS < int(line[4] or 0) * NANOSECONDS[unit] // 10**6 < now_ms + 86_400_000:
                where = "in the 1970s" if at_ms <= _YEAR_1973_MS else "far in the future"
                raise BadData(f"the timestamp {line[4]} lies {where} with precision {precision}; try precision {unit}")
    fields = _FIELD.findall(line[3])
    for field, value in fields:
        number = float(value.rstrip("iu")) if _NUMBER.fullmatch(value) else _BOOLEANS.get(value.lower())
        if number is not None:
            samples.append((_plain(field).encode(), number))
        elif not value.startswith('"'):
            raise BadData(f"{value[:40]!r} is neither a number nor a quoted string")
    rejections.text_fields += len(fields) - len(samples)
    return ((name + field + tags, at_ns // unit_ns, number) for field, number in samples)


def _plain(text: str) -> str:
    return _ESCAPED.sub(r"\1", text) if "\\" in text else text
