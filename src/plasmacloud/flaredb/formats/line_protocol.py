"""Parser for the InfluxDB line protocol. Each field becomes a series ``MEASUREMENT_FIELD``, as in Telegraf.

Booleans become 1 and 0. String fields are skipped and counted.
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


def read_lines(
    text: str, precision: str, now_ms: int, rejections: Rejections, first_line: int = 1
) -> Iterator[tuple[bytes, int, float]]:
    """Yield the series key, timestamp and value of each sample. Lines must be separated by line feeds.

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
            yield from _samples(line, precision, now_ms, rejections) if line and line[1] else ()
        except (BadData, UnicodeError) as error:
            first_line, counted = first_line + text.count("\n", counted, at), at
            rejections.add(first_line, str(error) if isinstance(error, BadData) else "the line is not UTF-8")
        at = end


def _samples(
    line: re.Match[str], precision: str, now_ms: int, rejections: Rejections
) -> Iterator[tuple[bytes, int, float]]:
    """Validate a whole line, and then build its keys one at a time, because each of them repeats the tags."""
    if line[0].count("=") > _MAX_PAIRS:
        raise BadData(f"the line has more than {_MAX_PAIRS} tags and fields")
    tags, samples = make_key({_plain(name): _plain(value) for name, value in _TAG.findall(line[2])}), []
    name = make_key({NAME: f"{_plain(line[1])}_"})
    check_key_size(name + tags, rollup=True)  # The writer applies the exact limit.
    at_ms = int(line[4]) * NANOSECONDS[precision] // 10**6 if line[4] else now_ms
    if not _YEAR_1973_MS < at_ms < 2 * now_ms:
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
    return ((name + field + tags, at_ms, number) for field, number in samples)


def _plain(text: str) -> str:
    return _ESCAPED.sub(r"\1", text) if "\\" in text else text
