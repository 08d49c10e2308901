"""A member's TLS configuration for clients and peers, and the rule for when plaintext is allowed.

Toward clients the member is a server, and requires their certificates only with ``client_auth``. Between peers, both
sides always present a member certificate (`rpc.peer.certificate`). When a member calls another member's client port, to
join or bootstrap a cluster, it presents the certificate that it serves to clients.
"""

from datetime import UTC, datetime
from pathlib import Path

import msgspec

from plasmacloud.base.address import Address, is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.rpc.peer.certificate import ALPN

_WARN_DAYS = 30.0

log = get_logger("chainfire")


class Security(msgspec.Struct, frozen=True, kw_only=True):
    """The TLS files for client and peer connections. None means plaintext."""

    clients: TlsFiles | None = None
    client_auth: bool = False
    peers: TlsFiles | None = None

    @property
    def client_scheme(self) -> str:
        """The scheme of this member's client URLs."""
        return "http" if self.clients is None else "https"

    @property
    def peer_scheme(self) -> str:
        return "http" if self.peers is None else "https"

    def for_clients(self) -> ServerTls | None:
        """Return the TLS settings of the client listener. Raises `ConfigError` for unusable files."""
        return None if self.clients is None else ServerTls(self.clients, require_client=self.client_auth)

    def for_peers(self) -> tuple[ServerTls, ClientTls] | None:
        """Return the TLS settings for incoming and outgoing peer connections.

        Raises `ConfigError` for unusable files.
        """
        if self.peers is None:
            return None
        called = ServerTls(self.peers, require_client=True, protocols=(ALPN,))
        return called, ClientTls(self.peers, protocols=(ALPN,), check_server_name=False)

    def as_client(self) -> ClientTls | None:
        """Return the TLS settings for calling other members' client ports. Raises `ConfigError` for unusable files."""
        return None if self.clients is None else ClientTls(self.clients)

    def check(self, name: str) -> None:
        """Raise `ConfigError` unless the files exist, match each other and belong to the member ``name``.

        An expired certificate is only logged: the clock may be wrong, and the files can be replaced while running.
        """
        self.for_clients()
        self.for_peers()
        for files in dict.fromkeys(files for files in (self.clients, self.peers) if files is not None):
            assert files.certificate is not None, "creating the TLS contexts requires a certificate"
            _warn_of_expiry(files.certificate)
        if self.peers is not None and self.peers.certificate is not None:
            _check_member_certificate(self.peers.certificate, name)


def make_security(
    name: str,
    directory: Path | None = None,
    *,
    client_auth: bool = False,
    clients: TlsFiles | None = None,
    peers: TlsFiles | None = None,
) -> Security:
    """Build the TLS configuration of the member ``name`` from its flags. Raises `ConfigError` if it is incomplete.

    ``directory`` is a `plasma pki` directory, used for both sides. ``clients`` and ``peers`` override it for one side.
    """
    made = None if directory is None else TlsFiles.of(directory, name)
    clients = _given(clients) or made
    peers = _given(peers) or made
    if client_auth and (clients is None or clients.authority is None):
        raise ConfigError(
            "--client-auth requires a CA certificate to verify clients",
            hint="use --tls DIR, or --cert-file, --key-file and --trusted-ca-file",
        )
    if peers is not None and None in (peers.certificate, peers.key, peers.authority):
        raise ConfigError(
            "peer TLS requires a certificate, its key and a CA certificate",
            hint="use --tls DIR, or --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
        )
    return Security(clients=clients, client_auth=client_auth, peers=peers)


def refuse_plaintext(security: Security, client: Address, peer: Address) -> None:
    """Raise `ConfigError` if a non-loopback address would be served in plaintext."""
    for flag, address, files, who in (
        ("--listen-client", client, security.clients, "clients"),
        ("--listen-peer", peer, security.peers, "the other members"),
    ):
        if files is None and not is_loopback(address.host):
            raise ConfigError(
                f"{flag} {address} can be reached from other machines, and {who} would talk to it in plaintext",
                hint="use --tls DIR with certificates from `plasma pki`, or --insecure on a trusted network",
            )


def _given(files: TlsFiles | None) -> TlsFiles | None:
    return None if files is None or files == TlsFiles() else files


def _check_member_certificate(file: Path, name: str) -> None:
    """Raise `ConfigError` for a member certificate that the peers would reject."""
    from plasmacloud.base.pki import read_certificate

    shown = read_certificate(file)
    again = f"plasma pki issue {name} --dir DIR --host ADDRESS"
    if shown.name != name:
        raise ConfigError(
            f"{file} is the certificate of {shown.name!r}, but this member is named {name!r}",
            hint=f"peers identify a member by its certificate, so the names must match; run {again}",
        )
    if not (shown.server and shown.client):
        missing = "servers" if shown.client else "clients"
        raise ConfigError(
            f"{file} is not a member certificate: it is not valid for {missing}", hint=f"run {again}, without --client"
        )


def _warn_of_expiry(file: Path) -> None:
    from plasmacloud.base.pki import read_certificate

    shown = read_certificate(file)
    left = shown.days_left(datetime.now(UTC))
    if left <= 0:
        log.error("the certificate has expired and will be rejected", file=str(file), since=f"{shown.not_after:%F %T}")
    elif left <= _WARN_DAYS:
        log.warning("the certificate expires soon", file=str(file), days_left=round(left, 1))
