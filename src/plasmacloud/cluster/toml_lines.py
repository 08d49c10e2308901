"""Line numbers of the keys in a TOML file, which `tomllib` does not report."""

import re
from collections.abc import Mapping

_TABLE = re.compile(r"\s*\[\s*([\w-]+)\s*\]")
_KEY = re.compile(r"\s*([\w-]+)(?:\s*\.\s*([\w-]+))?\s*=")


def line_numbers(text: str) -> Mapping[tuple[str, ...], int]:
    """Map each unquoted table, like ``("store",)``, and key, like ``("store", "join")``, to its line number."""
    found: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    for number, line in enumerate(text.split("\n"), 1):
        if head := _TABLE.match(line):
            table = (head[1],)
            found.setdefault(table, number)
        elif key := _KEY.match(line):
            found.setdefault((*table, *(part for part in key.groups() if part)), number)
    return found
