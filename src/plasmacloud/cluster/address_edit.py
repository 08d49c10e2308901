"""Changes the addresses in the text of a machine's configuration file, and keeps the operator's comments and layout."""

import re
from collections.abc import Mapping

import tomlkit

from plasmacloud.cluster.machine_config import MachineConfig

_HOST_WITH_PORT = re.compile(r"(\[[0-9A-Fa-f:]+\]|[\w.-]+)(?=:\d)")


def with_addresses(text: str, old: MachineConfig, new: MachineConfig, others: Mapping[str, str] | None = None) -> str:
    """Return the file with the addresses of ``new``, also wherever it has one of the old addresses with a port.

    ``others`` has the new addresses of other machines, by their old ones.
    """
    moves = {**(others or {}), old.storage_address: new.storage_address or new.address, old.address: new.address}
    hosts = {_bracketed(source): _bracketed(target) for source, target in moves.items()}
    document = tomlkit.parse(_HOST_WITH_PORT.sub(lambda match: hosts.get(match[0], match[0]), text))
    addresses = {"address": new.address, "storage-address": new.storage_address, "second-address": new.second_address}
    for key, value in {**addresses, "moved": list(new.moved)}.items():
        if value:
            document[key] = value
        else:
            document.pop(key, None)
    return document.as_string()


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host
