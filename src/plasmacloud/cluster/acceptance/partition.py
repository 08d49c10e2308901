"""Cuts this machine off from the other members with nftables. Traffic to any other address is not affected.

The members' addresses are set elements with a timeout, so the kernel ends the partition even if no process survives.
"""

import ipaddress
import re
import socket
import subprocess
from collections.abc import Collection, Iterable
from typing import Final

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.system_tools import environment

_TABLE: Final = "table inet plasma_acceptance"
_REMOVE: Final = f"add {_TABLE}\ndelete {_TABLE}\n"
_COMMAND_S: Final = 30.0


def peer_addresses(own: Iterable[str], others: Iterable[str]) -> list[str]:
    """Resolve the other members' addresses. Raises `ConfigError` if one of them leads to this machine."""
    own_addresses, addresses = _resolve(own), _resolve(others)
    for address in addresses:
        if address in own_addresses or ipaddress.ip_address(address).is_loopback:
            raise ConfigError(f"another member has the local address {address}, so no partition can separate them")
    return sorted(addresses)


def _resolve(hosts: Iterable[str]) -> set[str]:
    addresses = set()
    for host in hosts:
        with reported_as(ConfigError, f"cannot resolve {host}"):
            addresses |= {str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    return addresses


def ruleset(addresses: Collection[str], spared_ports: Collection[int], duration_s: float) -> str:
    """Return the script that drops all packets from and to ``addresses``, except for TCP on ``spared_ports``."""
    lines = []
    for version in (4, 6):
        elements = ", ".join(str(each) for each in map(ipaddress.ip_address, addresses) if each.version == version)
        content = f"elements = {{ {elements} }};" if elements else ""
        lines.append(f"set peers{version} {{ type ipv{version}_addr; timeout {round(duration_s * 1e3)}ms; {content} }}")
    for hook, side in (("input", "saddr"), ("output", "daddr")):
        rules = [f"tcp {end} {port} accept" for port in spared_ports for end in ("sport", "dport")]
        rules += [f"ip {side} @peers4 counter drop", f"ip6 {side} @peers6 counter drop"]
        lines.append(f"chain {hook} {{ type filter hook {hook} priority -300; {'; '.join(rules)}; }}")
    return "\n".join([f"{_REMOVE}{_TABLE} {{", *lines, "}\n"])


def cut(addresses: Collection[str], spared_ports: Collection[int], duration_s: float) -> None:
    """Begin a partition. Raises `ConfigError`."""
    _nft(ruleset(addresses, spared_ports, duration_s))


def dropped_packets() -> int:
    """Return how many packets the partition has dropped. Raises `ConfigError`."""
    return sum(map(int, re.findall(r"counter packets (\d+)", _nft(f"list {_TABLE}\n"))))


def heal() -> None:
    """Remove the rules, if there are any. Raises `ConfigError`."""
    _nft(_REMOVE)


def _nft(script: str) -> str:
    try:
        result = subprocess.run(
            ["nft", "-f", "-"], input=script, capture_output=True, text=True, timeout=_COMMAND_S, env=environment()
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(f"cannot run nft, which the package nftables provides: {error}") from error
    if result.returncode:
        raise ConfigError(f"nft failed: {' '.join(result.stderr.split())[:300]}")
    return result.stdout
