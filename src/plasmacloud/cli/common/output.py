"""The one place that writes data to standard output: a table for people, JSON or YAML for programs.

Keys and values are bytes. Where they are UTF-8 they are shown as text. Where not, a table escapes them, and JSON and
YAML carry ``{"base64": "…"}`` in place of the text, so that a program can tell the two apart and lose nothing. IDs are
64-bit numbers, more than a JSON number safely holds, and appear everywhere as hexadecimal text.
"""

import os
import re
import sys
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import click

from plasmacloud.base.printable import without_commands
from plasmacloud.cli.common import errors

_CONTROLS = re.compile(r"[\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""JSON may carry them as they are, but a terminal takes them for commands, or turns the text around."""

_NOT_UTF8 = re.compile(r"[\ud800-\udfff]")
"""How Python holds the bytes of an argument or a path that are not UTF-8."""

_CUT_TO = 24
"""A column of a table is cut to what the terminal has room for, but not below so many characters."""


def printable(data: bytes) -> str:
    """Bytes for a table: text with control characters escaped, or all of it escaped if it is not UTF-8."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return "".join(chr(b) if 0x20 <= b < 0x7F and b != 0x5C else f"\\x{b:02x}" for b in data)
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(_escaped(c) for c in text)


def _escaped(char: str) -> str:
    if char == "\\" or not (char.isprintable() or char == " "):
        return char.encode("unicode_escape").decode("ascii")
    return char


def readable(data: bytes) -> str:
    """Bytes for a terminal that are not in a table: as `printable`, but with their lines and tabs."""
    try:
        text = data.decode().replace("\r\n", "\n")
    except UnicodeDecodeError:
        return printable(data)
    return without_commands(text)


def plain(data: bytes) -> str | dict[str, str]:
    """Bytes for JSON and YAML: text, or marked base64."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return _as_base64(data)


def _as_base64(data: bytes) -> dict[str, str]:
    import base64

    return {"base64": base64.b64encode(data).decode("ascii")}


def hex_id(number: int) -> str:
    """An ID as people and logs write it."""
    return f"{number:x}"


def _as_escape(control: "re.Match[str]") -> str:
    return f"\\u{ord(control[0]):04x}"


def json_text(value: Any, *, indent: int | None = None) -> str:
    """Plain values as JSON that a terminal can show and that loses nothing."""
    import json

    text = json.dumps(value, indent=indent, ensure_ascii=False)
    if _NOT_UTF8.search(text):
        text = json.dumps(_lossless(value), indent=indent, ensure_ascii=False)
    return _CONTROLS.sub(_as_escape, text)


def _lossless(value: Any) -> Any:
    """With arguments and paths that are not UTF-8 as marked base64."""
    if isinstance(value, dict):
        return {key: _lossless(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_lossless(each) for each in value]
    return plain(os.fsencode(value)) if isinstance(value, str) and _NOT_UTF8.search(value) else value


def emit(value: Any, output: str) -> None:
    """Write plain values (dicts, lists, text, numbers) as JSON or YAML."""
    if output == "json":
        click.echo(json_text(value, indent=2))
    else:
        import yaml

        text = yaml.safe_dump(_lossless(value), sort_keys=False, allow_unicode=True, default_flow_style=False)
        click.echo(text, nl=False)


def table(header: Sequence[str], rows: Iterable[Sequence[object]], *, details: Collection[str] = ()) -> None:
    """Write aligned columns with a head; numbers to the right.

    On a terminal long cells are cut to its width. Where that is not enough, the columns called ``details`` are left
    out, or else each row becomes a paragraph.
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
    """Whether there are any, and nothing else but gaps."""
    values = [cell for cell in column if cell != "-"]
    return bool(values) and all(value.lstrip("-").isdecimal() for value in values)


def on_terminal() -> bool:
    """Whether standard output is read by a person, and by a terminal that obeys control characters."""
    return sys.stdout.isatty()


def _terminal_columns() -> int:
    import shutil

    return shutil.get_terminal_size().columns


def _fitted(widths: list[int], room: int) -> list[int]:
    """Widths of columns with the widest cut, as far as that is needed and allowed."""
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
    """One line, whatever it is."""
    return without_commands(str(value)).replace("\n", "\\n").replace("\t", "\\t")


def _bold(text: str) -> str:
    return click.style(text, bold=True) if errors.color_wanted() else text


def _columns(text: str) -> int:
    """How wide a terminal shows it: some characters take two columns, some none."""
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
    """Write bytes as they are."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
