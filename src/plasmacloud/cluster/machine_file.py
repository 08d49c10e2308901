"""Writing of the `plasma server` configuration file for the `plasma cluster` commands."""

import contextlib
import re
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, write_durably
from plasmacloud.cluster.machine_config import MachineConfig

_HEAD = """\
# The roles of this machine.
# `plasma server --example` lists all keys; `plasma server --check` validates this file.
"""


def render(machine: MachineConfig, roles: Mapping[str, Mapping[str, Any]]) -> str:
    """Render the configuration as TOML, omitting default values."""
    usual = MachineConfig(name="")
    facts = [
        (field.encode_name, getattr(machine, field.name))
        for field in msgspec.structs.fields(MachineConfig)
        if getattr(machine, field.name) != getattr(usual, field.name)
    ]
    tables = [f"\n[{name}]\n{_lines(flags.items())}" for name, flags in roles.items()]
    return _HEAD + "\n" + _lines(facts) + "".join(tables)


def with_tables(text: str, *, add: Mapping[str, Mapping[str, Any]], remove: str = "") -> str:
    """Add the missing tables to a valid file and remove one, keeping the comment lines. Raises `ConfigError`."""
    before, kept, table = tomllib.loads(text), [], None
    for line in text.split("\n"):
        if header := re.match(r"""\s*\[\s*["']?([\w-]+)["']?\s*\]""", line):
            table = header[1]
        if table != remove or line.lstrip().startswith("#"):
            kept.append(line)
    tables = (f"\n[{name}]\n{_lines(flags.items())}" for name, flags in add.items() if name not in before)
    edited = "\n".join(kept).rstrip() + "\n" + "".join(tables)
    with contextlib.suppress(tomllib.TOMLDecodeError):
        if tomllib.loads(edited) == {key: value for key, value in {**add, **before}.items() if key != remove}:
            return edited
    raise ConfigError(f"the role {remove} is not written as a [{remove}] table; delete it from the configuration file")


def write_machine(file: Path, text: str) -> None:
    """Replace the configuration file atomically and durably. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot write {file}", hint="run as root, or choose a writable --config"):
        create_directory_durably(file.parent)
        write_durably(file, text.encode())


def _lines(values: Iterable[tuple[str, Any]]) -> str:
    """Format ``key = value`` lines. JSON strings, numbers, lists and booleans are also valid TOML."""
    return "".join(f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in values)
