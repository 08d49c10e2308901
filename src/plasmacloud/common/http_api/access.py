"""The listen address of an HTTP server and the credentials that it requires.

A server that other machines can reach must use TLS and authenticate its callers, unless the operator passes --insecure.
"""

from pathlib import Path

import msgspec

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.common.http_api.token_file import TokenFile


class Access(msgspec.Struct, frozen=True):
    """Validated access settings, created by `make_access`.

    An empty ``token`` means that no token is required, and ``tls=None`` means plaintext.
    """

    listen: Address
    token: str = ""
    tls: TlsFiles | None = None
    token_file: TokenFile | None = None

    def __repr__(self) -> str:
        return f"Access({self.listen})"

    def current_token(self) -> str:
        """Return the token that is valid now. ``token`` is the one from the server's start."""
        return self.token_file.current() if self.token_file else self.token

    @property
    def url(self) -> str:
        return self.listen.url_with("http" if self.tls is None else "https")

    @property
    def certificates(self) -> bool:
        """Whether callers can authenticate with a client certificate."""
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
    """Validate the command-line flags of the same names, and raise `ConfigError` if they are unsafe or inconsistent.

    ``identified`` means that callers must present an IAM token.
    """
    address = parse_address(listen, what="--listen")
    if (tls_cert is None) != (tls_key is None):
        raise ConfigError("--tls-cert and --tls-key must be given together")
    if client_ca is not None and tls_cert is None:
        raise ConfigError("--client-ca requires --tls-cert and --tls-key")
    source = TokenFile(token_file) if token_file else None
    token = source.current() if source else ""
    if not insecure and not is_loopback(address.host):
        _refuse_unprotected(address, tls=tls_cert is not None, proof=identified or bool(token) or client_ca is not None)
    if tls_cert is None:
        return Access(address, token, None, source)
    files = TlsFiles(tls_cert, tls_key, client_ca)
    ServerTls(files)  # Load the files now, so that an error can name them.
    return Access(address, token, files, source)


def _refuse_unprotected(address: Address, *, tls: bool, proof: bool) -> None:
    missing = []
    if not tls:
        missing.append("TLS (--tls-cert, --tls-key)")
    if not proof:
        missing.append("authentication (--token-file or --client-ca)")
    if missing:
        raise ConfigError(
            f"--listen {address} can be reached from other machines, without {' and without '.join(missing)}",
            hint="add these options, listen on 127.0.0.1, or pass --insecure",
        )
