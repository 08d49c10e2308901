"""The configuration of an election server, validated before any connection is opened."""

from pathlib import Path

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.common.http_api.token_file import TokenFile
from plasmacloud.election.backend import DEFAULT_ELECTION, ETCD_SCHEME, POSTGRES_SCHEMES
from plasmacloud.election.server.hooks import DEFAULT_TIMEOUT_S, Hook, HookEvent, parse_hook
from plasmacloud.election.server.quorum import Limits
from plasmacloud.election.timers import Timers

MAX_NAME_CHARS = 63


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Server settings, built by `make_config`. An empty ``token`` means that no token is required."""

    node_id: str
    listen: Address
    advertise: str
    backend: str
    election: str = DEFAULT_ELECTION
    timers: Timers
    limits: Limits
    monitor_interval_s: float = 0.5
    peers: tuple[str, ...] = ()
    token: str = ""
    token_source: TokenFile | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    client_ca: Path | None = None
    identified: bool = False
    """Whether callers are authenticated by IAM and authorized by role (`plasmacloud.identity`)."""
    hooks: dict[HookEvent, Hook]
    hook_timeout_s: float = DEFAULT_TIMEOUT_S

    def __repr__(self) -> str:
        return f"ServerConfig({self.node_id} on {self.listen})"

    @property
    def on_postgres(self) -> bool:
        return self.backend.startswith(POSTGRES_SCHEMES)

    @property
    def secure(self) -> bool:
        return self.tls_cert is not None

    @property
    def tls_files(self) -> TlsFiles | None:
        """The server's TLS files, or None for plaintext."""
        return None if self.tls_cert is None else TlsFiles(self.tls_cert, self.tls_key, self.client_ca)


def make_config(
    *,
    node_id: str,
    listen: str,
    backend: str,
    election: str,
    timers: Timers,
    limits: Limits,
    monitor_interval_s: float,
    advertise: str = "",
    peers: tuple[str, ...] = (),
    token_file: Path | None = None,
    tls_cert: Path | None = None,
    tls_key: Path | None = None,
    client_ca: Path | None = None,
    on_elected: str = "",
    on_deposed: str = "",
    hook_timeout_s: float = DEFAULT_TIMEOUT_S,
    insecure: bool = False,
    identified: bool = False,
) -> ServerConfig:
    """Validate the options without opening a connection and return the configuration, or raise `ConfigError`."""
    for what, name in (("--id", node_id), ("--election", election)):
        if not name or len(name) > MAX_NAME_CHARS or not name.isprintable() or " " in name:
            raise ConfigError(f"{what} {name!r} is not a name of 1 to {MAX_NAME_CHARS} characters without spaces")
    if not backend.startswith((*POSTGRES_SCHEMES, ETCD_SCHEME)):
        scheme = backend.partition("://")[0]
        raise ConfigError(
            f"--backend {scheme!r} is not a supported election backend",
            hint="use postgres://user@host:5432/database or etcd://host:2379,host:2379",
        )
    if identified and token_file:
        raise ConfigError("--iam and --token-file are mutually exclusive: the token would bypass role checks")
    access = make_access(
        listen=listen,
        token_file=token_file,
        tls_cert=tls_cert,
        tls_key=tls_key,
        client_ca=client_ca,
        insecure=insecure,
        identified=identified,
    )
    scheme = "https" if tls_cert else "http"
    found = {
        HookEvent.ELECTED: parse_hook(on_elected, what="--on-elected"),
        HookEvent.DEPOSED: parse_hook(on_deposed, what="--on-deposed"),
    }
    return ServerConfig(
        node_id=node_id,
        listen=access.listen,
        advertise=parse_url(advertise, what="--advertise").text if advertise else f"{scheme}://{access.listen}",
        backend=backend,
        election=election,
        timers=timers,
        limits=limits,
        monitor_interval_s=monitor_interval_s,
        peers=tuple(parse_url(peer, what="--peer").text for peer in peers),
        token=access.token,
        token_source=access.token_file,
        tls_cert=tls_cert,
        tls_key=tls_key,
        client_ca=client_ca,
        identified=identified,
        hooks={event: hook for event, hook in found.items() if hook is not None},
        hook_timeout_s=hook_timeout_s,
    )
