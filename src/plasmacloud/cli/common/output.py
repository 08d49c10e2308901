"""Data output on stdout: tables for people, JSON or YAML for programs.

Keys and values are bytes, shown as text if they are valid UTF-8. Otherwise a table escapes them, and JSON and YAML
carry ``{"base64": "…"}`` instead, so that programs can distinguish the two without loss. IDs are 64-bit numbers, too
large for a JSON number, and are always printed in hexadecimal.
"""

import os
import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import click

from plasmacloud.base.printable import without_commands
from plasmacloud.cli.common import errors

T = TypeVar("T")
Columns = dict[str, Callable[[T], object]]

_CONTROLS = re.compile(r"[\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Characters that JSON allows unescaped but that terminals treat as control codes or bidirectional overrides."""

_NOT_UTF8 = re.compile(r"[\ud800-\udfff]")
"""Surrogates, which Python uses for non-UTF-8 bytes in arguments and paths."""

_CUT_TO = 24
"""The minimum width to which a table column is truncated to fit the terminal."""


def printable(data: bytes) -> str:
    """Format bytes for a table cell, escaping control characters and, if the data is not UTF-8, all non-ASCII bytes."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return "".join(chr(b) if 0x20 <= b < 0x7F and b != 0x5C else f"\\x{b:02x}" for b in data)
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(_escaped(c) for c in text)


def safe(text: str) -> str:
    """Make untrusted text safe to print by neutralizing terminal control characters."""
    return printable(text.encode(errors="surrogateescape"))


def _escaped(char: str) -> str:
    if char == "\\" or not (char.isprintable() or char == " "):
        return char.encode("unicode_escape").decode("ascii")
    return char


def readable(data: bytes) -> str:
    """Format bytes for a terminal like `printable`, but keep newlines and tabs."""
    try:
        text = data.decode().replace("\r\n", "\n")
    except UnicodeDecodeError:
        return printable(data)
    return without_commands(text)


def plain(data: bytes) -> str | dict[str, str]:
    """Convert bytes for JSON and YAML: to text if they are UTF-8, otherwise to ``{"base64": …}``."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        import base64

        return {"base64": base64.b64encode(data).decode("ascii")}


def format_time(at_s: float | None) -> str:
    """Format a Unix time for a table, as in RFC 3339 and in the local time zone."""
    if at_s is None:
        return "-"
    text = time.strftime("%Y-%m-%d %H:%M:%S%z", time.localtime(at_s))
    return f"{text[:-2]}:{text[-2:]}".replace("+00:00", "Z")


def hex_id(number: int) -> str:
    """Format an ID in hexadecimal, as the logs do."""
    return f"{number:x}"


def _as_escape(control: "re.Match[str]") -> str:
    return f"\\u{ord(control[0]):04x}"


def json_text(value: Any, *, indent: int | None = None) -> str:
    """Serialise plain values and structs as lossless JSON that is safe to print on a terminal."""
    import json

    text = json.dumps(value, indent=indent, ensure_ascii=False, default=_to_builtins)
    if _NOT_UTF8.search(text):
        text = json.dumps(_lossless(_to_builtins(value)), indent=indent, ensure_ascii=False)
    return _CONTROLS.sub(_as_escape, text)


def _to_builtins(value: Any) -> Any:
    import msgspec

    return msgspec.to_builtins(value)


def _lossless(value: Any) -> Any:
    """Replace strings that contain non-UTF-8 bytes with ``{"base64": …}``, recursively."""
    if isinstance(value, dict):
        return {key: _lossless(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_lossless(each) for each in value]
    return plain(os.fsencode(value)) if isinstance(value, str) and _NOT_UTF8.search(value) else value


def emit(value: Any, output: str) -> None:
    """Write plain values (dicts, lists, text, numbers) and structs as JSON or YAML."""
    if output == "json":
        click.echo(json_text(value, indent=2))
    else:
        import yaml

        text = yaml.safe_dump(_lossless(_to_builtins(value)), sort_keys=False, allow_unicode=True)
        click.echo(text, nl=False)


def emit_event(value: Any, output: str, text: str) -> None:
    """Print one item of a stream: ``text`` for people, or ``value`` as a line of JSON or a YAML document."""
    if output == "yaml":
        click.echo("---")
        emit(value, output)
    else:
        click.echo(text if output == "table" else json_text(value))


def print_listing(
    items: Sequence[T], output: str, columns: Mapping[str, Callable[[T], object]], *, empty: str = ""
) -> None:
    """Print ``items`` as JSON or YAML, or as a table whose ``columns`` map each heading to the function for its cells.

    A cell that is None or "" is shown as a dash. The text ``empty`` replaces a table without rows.
    """
    if output != "table":
        emit(items, output)
    elif items or not empty:
        rows = ([cell(item) for cell in columns.values()] for item in items)
        table(list(columns), (["-" if value in (None, "") else value for value in row] for row in rows))
    else:
        click.echo(empty)


def print_result(value: Any, output: str, text: str) -> None:
    """Print ``text`` for people, or ``value`` as JSON or YAML."""
    if output == "table":
        click.echo(text)
    else:
        emit(value, output)


def table(header: Sequence[str], rows: Iterable[Sequence[object]], *, details: Collection[str] = ()) -> None:
    """Print an aligned table with a header. Numeric columns are right-aligned.

    On a terminal, long cells are truncated to fit. If the table is still too wide, the columns in ``details`` are
    dropped, and as a last resort each row is printed as a paragraph. `rich.table` is not used, because it needs more
    than a second for 2,000 rows, which is 60 times as long.
    """
    cells = [[_cell(cell) for cell in row] for row in rows]
    widths = [max(map(_columns, column)) for column in zip(header, *cells, strict=True)]
    if on_terminal():
        room = _terminal_columns()
        widths = _fitted(widths, room)
        too_wide = sum(widths) + 2 * (len(widths) - 1) > room and bool(cells)
        if too_wide and details:
            kept = [at for at, name in enumerate(header) if name not in details]
            table([header[at] for at in kept], [[row[at] for at in kept] for row in cells])
            return
        if too_wide:
            _paragraphs(header, cells, room)
            return
    numeric = [_are_numbers([row[at] for row in cells]) for at in range(len(header))]
    for number, row in enumerate([list(header), *cells]):
        line = "  ".join(
            _padded(_cut(cell, width), width, right) for cell, width, right in zip(row, widths, numeric, strict=True)
        ).rstrip()
        click.echo(_bold(line) if number == 0 else line)


def _are_numbers(column: Sequence[str]) -> bool:
    """Return whether a column has at least one number and otherwise only ``-``."""
    values = [cell for cell in column if cell != "-"]
    return bool(values) and all(value.lstrip("-").isdecimal() for value in values)


def on_terminal() -> bool:
    return sys.stdout.isatty()


def _terminal_columns() -> int:
    import shutil

    return shutil.get_terminal_size().columns


def _fitted(widths: list[int], room: int) -> list[int]:
    """Shrink the widest columns until the table fits or they reach the minimum width."""
    fitted = list(widths)
    while (excess := sum(fitted) + 2 * (len(fitted) - 1) - room) > 0:
        widest = max(fitted)
        at = fitted.index(widest)
        next_widest = max([_CUT_TO, *(width for width in fitted if width < widest)])
        if widest <= _CUT_TO:
            break
        fitted[at] = max(next_widest - 1, widest - excess, _CUT_TO)
    return fitted


def _paragraphs(header: Sequence[str], cells: list[list[str]], room: int) -> None:
    label_columns = max(map(_columns, header))
    for number, row in enumerate(cells):
        if number:
            click.echo()
        for name, cell in zip(header, row, strict=True):
            click.echo(f"{_bold(name.ljust(label_columns))}  {_cut(cell, max(room - label_columns - 2, _CUT_TO))}")


def _cell(value: object) -> str:
    """Format a value as a single line."""
    return without_commands(str(value)).replace("\n", "\\n").replace("\t", "\\t")


def _bold(text: str) -> str:
    return click.style(text, bold=True) if errors.color_enabled() else text


def _columns(text: str) -> int:
    """Return the display width of the text, accounting for wide and combining characters."""
    if text.isascii():
        return len(text)
    import unicodedata

    return sum(
        0 if unicodedata.combining(char) else 2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in text
    )


def _cut(text: str, columns: int) -> str:
    if _columns(text) <= columns:
        return text
    while _columns(text) >= columns:
        text = text[: min(len(text) - 1, columns - 1)]
    return text + "…"


def _padded(text: str, columns: int, right: bool) -> str:
    space = " " * (columns - _columns(text))
    return space + text if right else text + space


def raw(data: bytes) -> None:
    """Write bytes to standard output unmodified."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
