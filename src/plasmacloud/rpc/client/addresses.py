"""Host name resolution. A name may have several addresses, and the first may be unreachable."""

import asyncio
import socket
from typing import NamedTuple


class NumericAddress(NamedTuple):
    """A resolved IP address and port."""

    host: str
    port: int


async def resolve(host: str, port: int) -> list[NumericAddress]:
    """Return all addresses of ``host`` in the system's order of preference. Raises OSError."""
    if _is_numeric(host):  # getaddrinfo would start a thread
        return [NumericAddress(host, port)]
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(_numeric(address) for _, _, _, _, address in found))


def _is_numeric(host: str) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except (OSError, ValueError):  # ValueError: the host contains a NUL character
            continue
        return True
    return False


def _numeric(address: tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]) -> NumericAddress:
    host, port, *rest = address
    assert isinstance(host, str)
    assert isinstance(port, int)
    scope = rest[1] if len(rest) == 2 else 0  # the scope ID of a link-local IPv6 address
    return NumericAddress(f"{host}%{scope}" if scope and "%" not in host else host, port)
