"""The TOML format of the topology: one ``[KIND.NAME]`` table per resource."""

from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.toml_file import format_table, read_toml
from plasmacloud.base.validation import InvalidValue, convert
from plasmacloud.common.network_model.changes import MAX_BYTES
from plasmacloud.common.network_model.errors import InvalidNetwork
from plasmacloud.common.network_model.topology import KINDS, Topology
from plasmacloud.common.network_model.validation import check_one


def read_topology(file: Path) -> Topology:
    """Read a topology file. Raises `InvalidNetwork`, which names the table of a mistake."""
    try:
        tables = read_toml(file, max_bytes=4 * MAX_BYTES)
    except ConfigError as error:
        raise InvalidNetwork(str(error), hint=error.hint) from None
    topology = Topology()
    for kind, named in tables.items():
        if kind not in KINDS or not isinstance(named, dict):
            hint = "valid tables: " + ", ".join(f"[{each}.NAME]" for each in KINDS)
            raise InvalidNetwork(f"{file}: {kind!r} is not expected here", hint=hint)
        for name, values in named.items():
            try:
                topology.of(kind)[name] = convert(values, KINDS[kind])
                check_one(kind, name, topology.of(kind)[name])
            except (InvalidValue, InvalidNetwork) as error:
                raise InvalidNetwork(f"{file}: [{kind}.{name}]: {error}", hint=error.hint) from None
    return topology


def format_topology(topology: Topology) -> str:
    """Format a topology for `read_topology`."""
    return "\n".join(
        format_table(kind, name, values)
        for kind, named in msgspec.to_builtins(topology).items()
        for name, values in sorted(named.items())
    )
