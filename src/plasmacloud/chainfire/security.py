"""A member's TLS configuration for clients and peers, and the rule for when plaintext is allowed.

Toward clients the member is a server, and requires their certificates only with ``client_auth``. Between peers, both
sides always present a member certificate (`rpc.peer.certificate`). When a member calls another member's client port, to
join or bootstrap a cluster, it presents the certificate that it serves to clients.
"""

import re
import ssl
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

import msgspec

from plasmacloud.base.address import Address, is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles, TlsPolicy
from plasmacloud.rpc.peer.certificate import ALPN

_WARN_DAYS = 30.0
_VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
_SUITE = re.compile(r"TLS_ECDHE_(RSA|ECDSA)_WITH_(?:AES_(128|256)_GCM_(SHA256|SHA384)|CHACHA20_POLY1305(?:_SHA256)?)")
_TLS_1_3_SUITES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")

log = get_logger("chainfire")


class Security(msgspec.Struct, frozen=True, kw_only=True):
    """The TLS files for client and peer connections. None means plaintext."""

    clients: TlsFiles | None = None
    client_auth: bool = False
    peers: TlsFiles | None = None
    client_policy: TlsPolicy = TlsPolicy()
    peer_policy: TlsPolicy = TlsPolicy()

    @property
    def client_scheme(self) -> str:
        """The scheme of this member's client URLs."""
        return "http" if self.clients is None else "https"

    @property
    def peer_scheme(self) -> str:
        return "http" if self.peers is None else "https"

    def for_clients(self) -> ServerTls | None:
        """Return the TLS settings of the client listener. Raises `ConfigError` for unusable files."""
        if self.clients is None:
            return None
        return ServerTls(self.clients, require_client=self.client_auth, policy=self.client_policy)

    def for_peers(self) -> tuple[ServerTls, ClientTls] | None:
        """Return the TLS settings for incoming and outgoing peer connections.

        Raises `ConfigError` for unusable files.
        """
        if self.peers is None:
            return None
        called = ServerTls(self.peers, require_client=True, protocols=(ALPN,), policy=self.peer_policy)
        return called, ClientTls(self.peers, protocols=(ALPN,), check_server_name=False, policy=self.peer_policy)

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
    policy: TlsPolicy | None = None,
    client_crl: Path | None = None,
    peer_crl: Path | None = None,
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
    if client_crl is not None and not client_auth:
        raise ConfigError("--client-crl-file has no effect without client certificates", hint="add --client-auth")
    if peer_crl is not None and peers is None:
        raise ConfigError("--peer-crl-file has no effect without peer TLS", hint="add --tls DIR, or --peer-cert-file")
    policy = policy or TlsPolicy()
    return Security(
        clients=clients,
        client_auth=client_auth,
        peers=peers,
        client_policy=msgspec.structs.replace(policy, revoked=client_crl),
        peer_policy=msgspec.structs.replace(policy, revoked=peer_crl),
    )


def make_policy(min_version: str, max_version: str, cipher_suites: Sequence[str]) -> TlsPolicy:
    """Build the restrictions from the values of etcd's flags. Raises `ConfigError`.

    Cipher suites have their IANA names. Only those with forward secrecy and authenticated encryption are ever used, so
    others in the list are skipped. As in etcd, the suites of TLS 1.3 cannot be restricted.
    """
    least, most = _VERSIONS[min_version], _VERSIONS[max_version]
    if least > most:
        raise ConfigError(f"--tls-min-version {min_version} is above --tls-max-version {max_version}")
    ciphers = [
        f"ECDHE-{found[1]}-" + (f"AES{found[2]}-GCM-{found[3]}" if found[2] else "CHACHA20-POLY1305")
        for suite in cipher_suites
        if (found := _SUITE.fullmatch(suite))
    ]
    if skipped := [suite for suite in cipher_suites if not _SUITE.fullmatch(suite) and suite not in _TLS_1_3_SUITES]:
        log.warning("these cipher suites are unknown or weak, and are not offered", suites=",".join(skipped))
    if cipher_suites and not ciphers and least is ssl.TLSVersion.TLSv1_2:
        raise ConfigError(
            "--cipher-suites has no usable suite for TLS 1.2",
            hint="add one such as TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, or use --tls-min-version TLS1.3",
        )
    return TlsPolicy(min_version=least, max_version=most, ciphers=tuple(ciphers))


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


def refuse_anonymous(address: Address) -> NoReturn:
    """Raise the `ConfigError` for an address on which anybody could read and write every key."""
    raise ConfigError(
        f"clients on other machines could use {address} without a certificate or password",
        hint="add --client-auth; for passwords instead, pass --insecure until `plasma chainfire auth enable` has run",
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
