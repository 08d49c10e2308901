"""Writing of the `plasma server` configuration file for the `plasma cluster` commands."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, write_durably
from plasmacloud.base.files.toml_file import format_toml
from plasmacloud.cluster.machine_config import MachineConfig

_HEAD = """\
# The roles of this machine.
# `plasma server --example` lists all keys; `plasma server --check` validates this file.
"""


def render(machine: MachineConfig, roles: Mapping[str, Mapping[str, Any]]) -> str:
    """Render the configuration as TOML, omitting default values."""
    usual = MachineConfig(name="")
    facts = {
        field.encode_name: getattr(machine, field.name)
        for field in msgspec.structs.fields(MachineConfig)
        if getattr(machine, field.name) != getattr(usual, field.name)
    }
    return f"{_HEAD}\n{format_toml({**facts, **{name: dict(flags) for name, flags in roles.items()}})}"


def with_tables(text: str, *, add: Mapping[str, Mapping[str, Any]], remove: str = "") -> str:
    """Add the missing tables to a valid file and remove one, keeping the comment lines."""
    import tomlkit
    from tomlkit.items import Comment, Table

    document = tomlkit.document()
    for key, item in tomlkit.parse(text).body:
        if key is None or key.key != remove:
            document.append(key, item)
        elif isinstance(item, Table):  # It also holds the comments that stand above the next table.
            for comment in (each for _, each in item.value.body if isinstance(each, Comment)):
                document.append(None, comment)
    document.update({name: dict(flags) for name, flags in add.items() if name not in document and name != remove})
    return document.as_string()


def write_machine(file: Path, text: str) -> None:
    """Replace the configuration file atomically and durably. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot write {file}", hint="run as root, or choose a writable --config"):
        create_directory_durably(file.parent)
        write_durably(file, text.encode())
