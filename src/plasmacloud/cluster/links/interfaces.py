"""Checks that this machine's addresses and kernel settings suit several networks."""

import contextlib
import socket
from collections.abc import Collection
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.cluster.links.model import address_mistakes
from plasmacloud.common.network_model.interfaces import address_on, interfaces

_STRICT, _LOOSE = 1, 2


def is_local(address: str) -> bool:
    """Return whether a server on this machine can listen on an IP address or host name."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except (OSError, TypeError):  # A malformed host name raises TypeError.
        return False
    return True


def check_networks(address: str, second: str, storage: str) -> None:
    """Raise `ConfigError` unless this machine can use these further addresses."""
    for key, mistake in address_mistakes(address, second, storage):
        raise ConfigError(f"--{key} {mistake}")
    for each in filter(None, (second, storage)):
        if not is_local(each):
            raise ConfigError(f"{each} is not an address of this machine", hint="configure it on an interface first")
    if (second or storage) and (problem := filter_problem({address, second, storage} - {""})):
        raise ConfigError(f"this machine could not switch links: {problem}")


def filter_problem(addresses: Collection[str]) -> str:
    """Return which interface would drop packets that arrive on a detour, or an empty string."""
    if (everywhere := _reverse_path_filter("all")) != _LOOSE:
        for name in interfaces():
            if address_on(name) in addresses and max(everywhere, _reverse_path_filter(name)) == _STRICT:
                return f"{name} has strict reverse-path filtering; set the sysctl net/ipv4/conf/{name}/rp_filter to 2"
    return ""


def _reverse_path_filter(interface: str) -> int:
    with contextlib.suppress(OSError):
        return int(Path("/proc/sys/net/ipv4/conf", interface, "rp_filter").read_text())
    return 0
