"""Where an HTTP server listens, and what callers have to show there.

Whoever can reach an address that other machines reach has to meet TLS and to prove who he is, unless an operator has
said that the network itself is safe.
"""

from pathlib import Path

import msgspec

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.common.http_api.token_file import read_token


class Access(msgspec.Struct, frozen=True):
    """Made by `make_access`. ``token`` empty: none is asked for; ``tls`` None: plaintext."""

    listen: Address
    token: str = ""
    tls: TlsFiles | None = None

    def __repr__(self) -> str:
        return f"Access({self.listen})"

    @property
    def url(self) -> str:
        """For its clients."""
        return self.listen.url_with("http" if self.tls is None else "https")

    @property
    def certificates(self) -> bool:
        """Whether a client's certificate proves who calls."""
        return self.tls is not None and self.tls.authority is not None


def make_access(
    *,
    listen: str,
    token_file: Path | None = None,
    tls_cert: Path | None = None,
    tls_key: Path | None = None,
    client_ca: Path | None = None,
    insecure: bool = False,
    identified: bool = False,
) -> Access:
    """From flags of these names. ``identified``: callers need a token of the identity service. Raises `ConfigError`."""
    address = parse_address(listen, what="--listen")
    if (tls_cert is None) != (tls_key is None):
        raise ConfigError("--tls-cert and --tls-key belong together")
    if client_ca is not None and tls_cert is None:
        raise ConfigError("--client-ca asks clients for certificates, and so needs --tls-cert and --tls-key")
    token = read_token(token_file) if token_file else ""
    if not insecure and not is_loopback(address.host):
        _refuse_open(address, tls=tls_cert is not None, proof=identified or bool(token) or client_ca is not None)
    if tls_cert is None:
        return Access(address, token)
    files = TlsFiles(tls_cert, tls_key, client_ca)
    ServerTls(files)  # for a message that names the files: later they would fail behind the event loop
    return Access(address, token, files)


def _refuse_open(address: Address, *, tls: bool, proof: bool) -> None:
    missing = []
    if not tls:
        missing.append("TLS (--tls-cert, --tls-key)")
    if not proof:
        missing.append("proof of who calls (--token-file, or --client-ca)")
    if missing:
        raise ConfigError(
            f"--listen {address} can be reached from other machines, without {' and without '.join(missing)}",
            hint="give these, listen on 127.0.0.1, or say --insecure",
        )
