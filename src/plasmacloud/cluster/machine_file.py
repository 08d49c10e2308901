"""Writing of the `plasma server` configuration file for `plasma cluster init` and `join`."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import ConfigError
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


def write_machine(file: Path, text: str) -> None:
    """Replace the configuration file atomically and durably. Raises `ConfigError`."""
    try:
        create_directory_durably(file.parent)
        write_durably(file, text.encode())
    except OSError as error:
        raise ConfigError(
            f"cannot write {file}: {error.strerror}", hint="run as root, or choose a writable --config"
        ) from error


def _lines(values: Iterable[tuple[str, Any]]) -> str:
    """Format ``key = value`` lines. JSON strings, numbers, lists and booleans are also valid TOML."""
    return "".join(f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in values)
