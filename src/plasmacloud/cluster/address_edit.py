"""Changes the addresses in the text of a machine's configuration file, and keeps the operator's comments and layout."""

import re

import msgspec

from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.toml_lines import line_numbers

_HOST_WITH_PORT = re.compile(r"(\[[0-9A-Fa-f:]+\]|[\w.-]+)(?=:\d)")
_COMMENT = re.compile(r"\s*(#.*)?$")


def with_addresses(text: str, old: MachineConfig, new: MachineConfig) -> str:
    """Return the file with the addresses of ``new``, also wherever it has one of the old addresses with a port."""
    hosts = {
        _bracketed(old.storage_address): _bracketed(new.storage_address or new.address),
        _bracketed(old.address): _bracketed(new.address),
    }
    text = _HOST_WITH_PORT.sub(lambda match: hosts.get(match[0], match[0]), text)
    text = _with_key(text, "address", new.address)
    text = _with_key(text, "storage-address", new.storage_address)
    return _with_key(text, "second-address", new.second_address)


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _with_key(text: str, key: str, value: str) -> str:
    """Set a top-level key, or remove it if the value is empty. A new key goes below ``address``."""
    numbers, lines, comment = line_numbers(text), text.split("\n"), None
    index = numbers.get(("address",), 0)
    if (key,) in numbers:
        index = numbers[key,] - 1
        comment = _COMMENT.search(lines.pop(index))
    if value:
        lines.insert(index, f"{key} = {msgspec.json.encode(value).decode()}{comment[0] if comment else ''}")
    return "\n".join(lines)
