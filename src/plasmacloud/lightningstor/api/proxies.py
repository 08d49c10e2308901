"""Finds a request's real client behind trusted reverse proxies."""

import ipaddress
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.lightningstor.errors import S3Error

log = get_logger("s3")


class RemoteClient(NamedTuple):
    """A client's IP address, and whether it connected with TLS."""

    address: str
    secure: bool

    @property
    def is_private(self) -> bool:
        """Whether the request cannot have been read on a network."""
        return self.secure or self.address.startswith("127.") or self.address == "::1"


class TrustedProxies:
    """The networks whose ``X-Forwarded-For`` and ``X-Forwarded-Proto`` count. Raises `ConfigError`."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        hint = "pass an address or a network like 10.0.0.0/24"
        with reported_as(ConfigError, "--trusted-proxy", ValueError, hint=hint):
            self._networks = [ipaddress.ip_network(each, strict=False) for each in networks]
        self._warned = False

    def client(self, peer: str, headers: Mapping[str, str], *, secure: bool) -> RemoteClient:
        """Return the last hop that is not a trusted proxy. Whatever precedes it in the header may be forged."""
        address, forwarded = peer.removeprefix("::ffff:"), headers.get("x-forwarded-for") or headers.get("x-real-ip")
        if not self._trusts(address):
            if forwarded and not self._warned:
                self._warned = True
                log.warning("ignoring X-Forwarded-For; policies see the proxy's address", hint="see --trusted-proxy")
            return RemoteClient(address, secure)
        for hop in reversed(forwarded.split(",") if forwarded else ()):
            address = _plain_address(hop.strip())
            if not self._trusts(address):
                break
        scheme = headers.get("x-forwarded-proto", "https" if secure else "").rpartition(",")[2]
        return RemoteClient(address, scheme.strip().lower() == "https")

    def _trusts(self, address: str) -> bool:
        return bool(address) and any(ipaddress.ip_address(address) in network for network in self._networks)


def _plain_address(hop: str) -> str:
    """Strip the port that some proxies add."""
    host = hop[1:].partition("]")[0] if hop.startswith("[") else hop.partition(":")[0] if hop.count(":") == 1 else hop
    try:
        return str(ipaddress.ip_address(host.removeprefix("::ffff:")))
    except ValueError:
        raise S3Error("InvalidArgument", "X-Forwarded-For must list IP addresses") from None
