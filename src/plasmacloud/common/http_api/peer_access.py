"""The address and TLS settings with which the servers of one service connect to each other."""

from typing import NamedTuple

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles


class PeerAccess(NamedTuple):
    """Validated peer settings, created by `make_peer_access`. Without TLS contexts, peers use plaintext."""

    listen: Address
    server_tls: ServerTls | None = None
    client_tls: ClientTls | None = None


def make_peer_access(listen: str, files: TlsFiles | None, *, insecure: bool) -> PeerAccess:
    """Validate --listen-peer. Peers authenticate with ``files``, the certificate used for the store.

    Raises `ConfigError`.
    """
    address = parse_address(listen, what="--listen-peer")
    if address.host in ("0.0.0.0", "::"):
        raise ConfigError(f"--listen-peer {listen}: name the address at which the other servers reach this one")
    if files is not None and files.certificate is not None and files.authority is not None:
        return PeerAccess(address, ServerTls(files, require_client=True), ClientTls(files))
    if not insecure and not is_loopback(address.host):
        hint = "pass --cacert, --cert and --key, listen on 127.0.0.1, or pass --insecure"
        raise ConfigError(f"--listen-peer {address} can be reached from other machines, without TLS", hint=hint)
    return PeerAccess(address)
