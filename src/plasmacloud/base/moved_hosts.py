"""The hosts whose address has changed, written as ``OLD=NEW`` in flags and configuration files."""

import re
from collections.abc import Iterable, Mapping

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError


def parse_moves(pairs: Iterable[str]) -> dict[str, str]:
    """Return each new host name or IP address by its old one. Raises `ConfigError`."""
    moves: dict[str, str] = {}
    for pair in pairs:
        old, _, new = pair.partition("=")
        if not (_is_host(old) and _is_host(new)):
            raise ConfigError(f"{pair!r} is not a pair of addresses", hint="write OLD=NEW, such as 10.0.0.1=10.0.7.1")
        if moves.setdefault(old, new) != new:
            raise ConfigError(f"{old} cannot move to both {moves[old]} and {new}")
    return moves


def _is_host(text: str) -> bool:
    try:
        return not re.search(r"[\s=]|^[^:]*:[^:]*$", text) and parse_address(str(Address(text, 1))).host == text
    except ConfigError:
        return False


def combined(earlier: Mapping[str, str], later: Mapping[str, str]) -> tuple[str, ...]:
    """Return the pairs that lead from every former address to the one after both moves."""
    moves = {old: later.get(new, new) for old, new in earlier.items()} | dict(later)
    return tuple(f"{old}={new}" for old, new in moves.items() if old != new)


def moved(endpoint: str, moves: Mapping[str, str]) -> str:
    """Return a ``host:port`` at its new host. Raises `ConfigError` if it is malformed."""
    address = parse_address(endpoint)
    return str(Address(moves[address.host], address.port)) if address.host in moves else endpoint
