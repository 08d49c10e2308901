"""Where the servers of one service reach each other, and what protects that."""

from typing import NamedTuple

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles


class PeerAccess(NamedTuple):
    """Made by `make_peer_access`. None: plaintext."""

    listen: Address
    server_tls: ServerTls | None = None
    client_tls: ClientTls | None = None


def make_peer_access(listen: str, files: TlsFiles | None, *, insecure: bool) -> PeerAccess:
    """``files``: by which the store knows this machine; its peers know it by the same. Raises `ConfigError`."""
    address = parse_address(listen, what="--listen-peer")
    if address.host in ("0.0.0.0", "::"):
        raise ConfigError(f"--listen-peer {listen}: name the address at which the other servers reach this one")
    if files is not None and files.certificate is not None and files.authority is not None:
        return PeerAccess(address, ServerTls(files, require_client=True), ClientTls(files))
    if not insecure and not is_loopback(address.host):
        hint = "give --cacert, --cert and --key, listen on 127.0.0.1, or say --insecure"
        raise ConfigError(f"--listen-peer {address} can be reached from other machines, without TLS", hint=hint)
    return PeerAccess(address)
