"""Reading and writing of TOML. The libraries are imported on use, because most commands need neither of them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.text_file import read_text_file


def parse_toml(text: str, source: object) -> dict[str, Any]:
    """Parse a document. Raises `ConfigError`, which names ``source``, the line and the column."""
    import tomllib

    with reported_as(ConfigError, f"{source} is not valid TOML", ValueError, RecursionError):
        return tomllib.loads(text)


def read_toml(path: Path, *, max_bytes: int | None = None, hint: str | None = None) -> dict[str, Any]:
    """Read a user's file, as `read_text_file` does, and parse it. Raises `ConfigError`."""
    return parse_toml(read_text_file(path, max_bytes=max_bytes, hint=hint), path)


def format_toml(values: Mapping[str, Any]) -> str:
    """Format a document. Each nested mapping becomes a table."""
    import tomlkit

    return tomlkit.dumps(values)


def format_table(kind: str, name: str, values: Mapping[str, Any]) -> str:
    """Format the table ``[KIND.NAME]`` of one resource, with one line for each key."""
    import tomlkit

    table = tomlkit.table()
    for key, value in values.items():
        if isinstance(value, Mapping):
            table[key] = inline = tomlkit.inline_table()
            inline.update(value)
        else:
            table[key] = value
    return tomlkit.dumps({kind: {name: table}})
