"""Writing of the `plasma server` configuration file for `plasma cluster init` and `join`."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import ConfigError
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
    new = file.with_name(file.name + ".new")
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as output:
            output.write(text)
            output.flush()
            os.fsync(output.fileno())
        os.replace(new, file)
    except OSError as error:
        raise ConfigError(
            f"cannot write {file}: {error.strerror}", hint="run as root, or choose a writable --config"
        ) from error


def _lines(values: Iterable[tuple[str, Any]]) -> str:
    """Format ``key = value`` lines. JSON strings, numbers, lists and booleans are also valid TOML."""
    return "".join(f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in values)
