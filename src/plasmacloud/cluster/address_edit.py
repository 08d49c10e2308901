"""Changes the addresses in the text of a machine's configuration file, and keeps the operator's comments and layout."""

import re

import tomlkit

from plasmacloud.cluster.machine_config import MachineConfig

_HOST_WITH_PORT = re.compile(r"(\[[0-9A-Fa-f:]+\]|[\w.-]+)(?=:\d)")


def with_addresses(text: str, old: MachineConfig, new: MachineConfig) -> str:
    """Return the file with the addresses of ``new``, also wherever it has one of the old addresses with a port."""
    hosts = {
        _bracketed(old.storage_address): _bracketed(new.storage_address or new.address),
        _bracketed(old.address): _bracketed(new.address),
    }
    document = tomlkit.parse(_HOST_WITH_PORT.sub(lambda match: hosts.get(match[0], match[0]), text))
    addresses = {"address": new.address, "storage-address": new.storage_address, "second-address": new.second_address}
    for key, value in addresses.items():
        if value:
            document[key] = value
        else:
            document.pop(key, None)
    return document.as_string()


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host
