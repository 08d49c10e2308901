"""Parsing and formatting of ``host:port`` addresses."""

import contextlib
import ipaddress
from typing import NamedTuple

from plasmacloud.base.errors import ConfigError


class Address(NamedTuple):
    """A host and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        return self.url_with("http")

    def url_with(self, scheme: str) -> str:
        return f"{scheme}://{self}"


def parse_address(text: str, *, what: str = "address") -> Address:
    """Parse ``host:port`` or ``[v6]:port``, with an optional ``http://``, ``https://`` or ``tcp://`` prefix.

    Raises `ConfigError`; its message calls the value ``what``.
    """
    rest = text.strip()
    for scheme in ("http://", "https://", "tcp://"):
        rest = rest.removeprefix(scheme)
    rest = rest.removesuffix("/")
    host, colon, port_text = rest.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f"{what} {text!r} is ambiguous", hint="write IPv6 addresses in brackets: [::1]:2379")
    if not colon or not host or "/" in host or not port_text.isascii() or not port_text.isdigit():
        raise ConfigError(f"{what} {text!r} is not of the form host:port", hint="for example 127.0.0.1:2379")
    port = int(port_text)
    if not 0 < port < 65536:
        raise ConfigError(f"{what} {text!r} has an invalid port", hint="ports go from 1 to 65535")
    return Address(host, port)


def host_of(address: str) -> str:
    """Return the host of ``host:port``, or an empty string if that is not an address."""
    try:
        return parse_address(address).host
    except ConfigError:
        return ""


def parse_ip(text: str, *, what: str = "address") -> str:
    """Return the canonical form of a unicast IP address. Raises `ConfigError`; its message calls the value ``what``."""
    with contextlib.suppress(ValueError):
        ip = ipaddress.ip_address(text)
        if not ip.is_unspecified and not ip.is_multicast:
            return str(ip)
    raise ConfigError(f"{what} {text!r} is not the IP address of a machine", hint="give it without a prefix or port")


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback address or ``localhost``."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
