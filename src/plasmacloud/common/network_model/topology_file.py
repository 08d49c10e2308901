"""The TOML format of the topology: one ``[KIND.NAME]`` table per resource."""

import json
import re
import tomllib
from pathlib import Path

import msgspec

from plasmacloud.base.files.text_file import decode_text, invisible_cause
from plasmacloud.common.network_model.changes import MAX_BYTES
from plasmacloud.common.network_model.errors import InvalidNetwork
from plasmacloud.common.network_model.topology import KINDS, Topology
from plasmacloud.common.network_model.validation import check_one


def read_topology(file: Path) -> Topology:
    """Read a topology file. Raises `InvalidNetwork` with the line number of the error."""
    try:
        with file.open("rb") as opened:
            data = opened.read(4 * MAX_BYTES + 1)
        if len(data) > 4 * MAX_BYTES:
            raise InvalidNetwork(f"{file} is larger than {4 * MAX_BYTES >> 20} MiB")
        tables = tomllib.loads(text := decode_text(data))
    except OSError as error:
        raise InvalidNetwork(f"cannot read {file}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise InvalidNetwork(f"{file} is not valid TOML: {error}{invisible_cause(decode_text(data))}") from None
    topology = Topology()
    for kind, named in tables.items():
        if kind not in KINDS or not isinstance(named, dict):
            hint = "valid tables: " + ", ".join(f"[{each}.NAME]" for each in KINDS)
            raise InvalidNetwork(f"{file}:{_line(text, kind)}: {kind!r} is not expected here", hint=hint)
        for name, values in named.items():
            try:
                topology.of(kind)[name] = msgspec.convert(values, KINDS[kind])
                check_one(kind, name, topology.of(kind)[name])
            except msgspec.ValidationError as error:
                key = re.findall(r"(?:unknown field `|`\$\.)([\w-]+)", str(error))
                hint = f"a table [{kind}.NAME] has {', '.join(KINDS[kind].__struct_encode_fields__)}; no other keys"
                raise InvalidNetwork(f"{file}:{_line(text, f'{kind}.{name}', *key)}: {error}", hint=hint) from None
            except InvalidNetwork as error:
                raise InvalidNetwork(f"{file}:{_line(text, f'{kind}.{name}')}: {error}", hint=error.hint) from None
    return topology


def _line(text: str, *words: str) -> int:
    """Return the line number of the last of ``words``, each searched at a line start after the previous one.

    This is a best effort: quoted or inline keys are not found.
    """
    at = 0
    for word in words:
        if found := re.compile(rf"^[ \t\[]*{re.escape(word)}(?![\w-])", re.MULTILINE).search(text, at):
            at = found.start()
    return text.count("\n", 0, at) + 1


def format_topology(topology: Topology) -> str:
    """Format a topology for `read_topology`. Validated values are spelled the same in JSON and TOML."""
    return "\n".join(
        f"[{kind}.{json.dumps(name) if '@' in name else name}]\n"
        + "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())
        for kind, named in msgspec.to_builtins(topology).items()
        for name, values in sorted(named.items())
    )
