"""Parser for the InfluxDB line protocol. Each field becomes a series ``MEASUREMENT_FIELD``, as in Telegraf.

Booleans become 1 and 0. String fields are skipped.
"""

import re
from collections.abc import Iterator
from typing import Final

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import NAME, make_key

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
_BOOLEANS: Final = {"t": 1.0, "true": 1.0, "f": 0.0, "false": 0.0}


def read_lines(text: str, precision: str, now_ms: int, first_line: int = 1) -> Iterator[tuple[bytes, int, float]]:
    """Yield the series key, timestamp and value of each sample. Lines must be separated by line feeds."""
    if precision not in NANOSECONDS:
        raise BadData(f"the precision must be one of {', '.join(NANOSECONDS)}")

    def broken(why: str) -> BadData:
        return BadData(f"line {first_line + text.count(chr(10), 0, at)}: {why}")

    at = 0
    while at < len(text):
        if (line := _LINE.match(text, at)) is None:
            raise broken("expected MEASUREMENT,TAG=TEXT FIELD=NUMBER TIME")
        if line[1]:
            tags = make_key({_plain(name): _plain(value) for name, value in _TAG.findall(line[2])})
            at_ms = int(line[4]) * NANOSECONDS[precision] // 10**6 if line[4] else now_ms
            for field, value in _FIELD.findall(line[3]):
                number = float(value.rstrip("iu")) if _NUMBER.fullmatch(value) else _BOOLEANS.get(value.lower())
                if number is not None:
                    yield make_key({NAME: _plain(f"{line[1]}_{field}")}) + tags, at_ms, number
                elif not value.startswith('"'):
                    raise broken(f"{value[:40]!r} is neither a number nor a quoted string")
        at = line.end()


def _plain(text: str) -> str:
    return _ESCAPED.sub(r"\1", text) if "\\" in text else text
