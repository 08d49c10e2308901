"""TLS contexts that reload their certificate files without a restart.

A *server* keeps one context for its listening socket. Before each handshake, at most once a second, it checks whether
the files have changed, and if so continues the handshake with a new context. If the files do not match (for example
while they are being replaced), it keeps the old certificate and logs a warning. A *client* checks the files whenever it
connects.

A server that verifies client certificates does so on every connection: a resumed session could admit a client whose
certificate has since expired or whose CA was removed. Python cannot disable resumption in TLS 1.2, so each connection
starts with a fresh context.

In a closed cluster (`base.files.machine_roster`), a server that requires client certificates admits only the cluster's
current machines. The rule is enforced here, below every protocol, so that no listener can omit it.

The minimum version is TLS 1.2, unless a `TlsPolicy` raises it; the application protocol is negotiated by ALPN (RFC
7301).
"""

import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.machine_roster import MachineRoster, roster_of
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls_errors import AlertContext, AlertSslObject, NotAMachine

_LOOK_EVERY_S = 1.0

log = get_logger("tls")


class TlsFiles(msgspec.Struct, frozen=True):
    """Paths of PEM files: a certificate with its chain, its key, and the trusted CAs."""

    certificate: Path | None = None
    key: Path | None = None
    authority: Path | None = None

    @classmethod
    def of(cls, directory: Path, name: str) -> Self:
        """Return the paths in the layout of `plasma pki`: ``NAME.crt``, ``NAME.key`` and ``ca.crt``."""
        return cls(directory / f"{name}.crt", directory / f"{name}.key", directory / "ca.crt")

    @property
    def roster(self) -> MachineRoster:
        """The machines of the cluster that this certificate belongs to."""
        return roster_of(self.certificate)

    def check(self) -> None:
        """Raise `ConfigError` when a certificate comes without its key, or the other way round."""
        if (self.certificate is None) != (self.key is None):
            given, missing = ("certificate", "key") if self.key is None else ("key", "certificate")
            raise ConfigError(f"TLS: a {given} was given without a {missing}", hint=f"also specify the {missing} file")

    def stamp(self) -> tuple[tuple[int, int, int] | None, ...]:
        """Return a value that changes whenever one of the files is replaced."""
        return tuple(None if path is None else _stamp(path) for path in (self.certificate, self.key, self.authority))


class TlsPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Restrictions on TLS connections.

    ``ciphers`` holds OpenSSL's names of the TLS 1.2 cipher suites to allow; empty means OpenSSL's defaults. ``revoked``
    is a PEM file with a current revocation list (CRL) of each CA that signs the other side's certificates.
    """

    min_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    max_version: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED
    ciphers: tuple[str, ...] = ()
    revoked: Path | None = None

    def stamp(self, files: TlsFiles) -> tuple[tuple[int, int, int] | None, ...]:
        """Return a value that changes whenever one of ``files`` or the revocation list is replaced."""
        return (*files.stamp(), None if self.revoked is None else _stamp(self.revoked))

    def restrict(self, context: ssl.SSLContext) -> None:
        """Apply the restrictions, except for loading the revocation list. Raises `ConfigError`."""
        context.minimum_version, context.maximum_version = self.min_version, self.max_version
        if self.revoked is not None:
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        if self.ciphers:
            try:
                context.set_ciphers(":".join(self.ciphers))
            except ssl.SSLError as error:
                raise ConfigError(
                    f"TLS: none of these cipher suites is available: {', '.join(self.ciphers)}"
                ) from error

    def load_revocations(self, context: ssl.SSLContext) -> None:
        """Load the revocation list, if there is one. Raises `ConfigError`."""
        if self.revoked is None:
            return
        _check_readable(self.revoked)
        certificates = context.cert_store_stats()["x509"]
        with suppress(ssl.SSLError, OSError):
            context.load_verify_locations(self.revoked)
        loaded = context.cert_store_stats()
        if not loaded["crl"] or loaded["x509"] != certificates:  # a certificate in this file would become trusted
            raise ConfigError(
                f"TLS: {self.revoked} must hold PEM revocation lists and nothing else",
                hint="convert a DER file with: openssl crl -inform DER -in FILE -out FILE.pem",
            )


_DEFAULT_POLICY = TlsPolicy()


def _stamp(path: Path) -> tuple[int, int, int]:
    try:
        status = path.stat()
    except OSError:
        return (0, 0, 0)
    return (status.st_mtime_ns, status.st_ino, status.st_size)


class ServerTls:
    """Server-side TLS configuration. Pass ``context`` to the listening socket."""

    def __init__(
        self,
        files: TlsFiles,
        *,
        require_client: bool = False,
        ask_client: bool = False,
        protocols: tuple[str, ...] = ("h2", "http/1.1"),
        clock: Callable[[], float] = time.monotonic,
        policy: TlsPolicy = _DEFAULT_POLICY,
        also_admits: Callable[[bytes], bool] = lambda _certificate: False,
    ) -> None:
        """Load the files. Raises `ConfigError`.

        ``require_client`` admits only clients with a certificate from the CA (mutual TLS). ``ask_client`` also admits
        clients without a certificate and leaves authorization to the application. In a closed cluster,
        ``require_client`` admits only its machines and the verified DER certificates that ``also_admits`` accepts.
        """
        if files.certificate is None:
            raise ConfigError("TLS: a server needs a certificate and its key")
        if (require_client or ask_client) and files.authority is None:
            raise ConfigError(
                "TLS: client certificates cannot be verified without a CA certificate",
                hint="specify the certificate (ca.crt) of the CA that signs the client certificates",
            )
        self._files = files
        self._verify = ssl.CERT_REQUIRED if require_client else ssl.CERT_OPTIONAL if ask_client else ssl.CERT_NONE
        self._also_admits = also_admits
        self._protocols = protocols
        self._clock = clock
        self._looked_at = clock()
        self._policy = policy
        self._stamp = policy.stamp(files)
        self.context = self._current = self._load()
        self.context.sni_callback = self._choose
        self.reloads = 0

    def _load(self) -> ssl.SSLContext:
        plain = self._verify == ssl.CERT_NONE
        context = self._without_files(
            AlertContext(ssl.PROTOCOL_TLS_SERVER) if plain else _NoResumptionContext(self._first)
        )
        _prepare(context, self._files, self._protocols, self._policy)
        return context

    def _without_files(self, context: AlertContext) -> AlertContext:
        self._policy.restrict(context)
        context.options |= ssl.OP_CIPHER_SERVER_PREFERENCE | ssl.OP_NO_RENEGOTIATION
        context.verify_mode = self._verify
        if self._verify != ssl.CERT_NONE:
            context.options |= ssl.OP_NO_TICKET
            context.num_tickets = 0
        return context

    def _first(self) -> AlertContext:
        """Create the initial context of one connection; the handshake then switches to the current certificate."""
        if self._verify == ssl.CERT_REQUIRED:
            context = self._without_files(_MachineContext(self._files.roster, self._also_admits))
        else:
            context = self._without_files(AlertContext(ssl.PROTOCOL_TLS_SERVER))
        context.sni_callback = self._choose
        return context

    def latest(self) -> ssl.SSLContext:
        """Return a context for one handshake, reloading changed files first."""
        self.refresh()
        return self._current

    def _choose(self, connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _: ssl.SSLContext) -> None:
        """Switch a handshake to the current context. OpenSSL calls this even if the client sends no SNI."""
        self.refresh()
        if connection.context is not self._current:
            connection.context = self._current

    def refresh(self) -> None:
        """Reload changed files. Called before every handshake; checks the disk at most once a second."""
        now = self._clock()
        if now - self._looked_at < _LOOK_EVERY_S:
            return
        self._looked_at = now
        stamp = self._policy.stamp(self._files)
        if stamp == self._stamp:
            return
        try:
            self._current = self._load()
        except ConfigError as error:
            log.warning("the new certificate cannot be used; keeping the old one", reason=str(error))
            return
        self._stamp = stamp
        self.reloads += 1
        log.info("certificate reloaded for new connections", file=str(self._files.certificate))


class _NoResumptionContext(AlertContext):
    """A context that prevents session resumption by starting each connection with a new context from ``first``."""

    first: Callable[[], AlertContext]

    def __new__(cls, first: Callable[[], AlertContext]) -> Self:
        made = super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)
        made.first = first
        return made

    def __init__(self, first: Callable[[], AlertContext]) -> None:
        """Do nothing: `__new__` has stored ``first``."""

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **named: Any) -> ssl.SSLObject:
        return self.first().wrap_bio(incoming, outgoing, *args, **named)


class _MachineConnection(AlertSslObject):
    """A server-side connection that transfers data only while the roster admits its client."""

    roster: MachineRoster
    also_admits: Callable[[bytes], bool]
    _admitted_by: object = None  # the version of the roster that was last applied

    def do_handshake(self) -> None:
        super().do_handshake()
        self._check()

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        if self.roster.current() is not self._admitted_by:
            self._check()
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        if self.roster.current() is not self._admitted_by:
            self._check()
        return super().write(data)

    def _check(self) -> None:
        version, certificate = self.roster.current(), self.getpeercert(binary_form=True) or b""
        if not self.roster.admits(certificate) and not self.also_admits(certificate):
            raise NotAMachine(f"{common_name(self.getpeercert())!r} is not a current machine of this cluster")
        self._admitted_by = version


class _MachineContext(AlertContext):
    """The initial context of a `_MachineConnection`."""

    sslobject_class = _MachineConnection

    def __new__(cls, _roster: MachineRoster, _also_admits: Callable[[bytes], bool]) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)

    def __init__(self, roster: MachineRoster, also_admits: Callable[[bytes], bool]) -> None:
        self._roster, self._also_admits = roster, also_admits

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **named: Any) -> ssl.SSLObject:
        made = super().wrap_bio(incoming, outgoing, *args, **named)
        assert isinstance(made, _MachineConnection)
        made.roster, made.also_admits = self._roster, self._also_admits
        return made


class ClientTls:
    """Contexts for outgoing connections."""

    def __init__(
        self,
        files: TlsFiles,
        *,
        protocols: tuple[str, ...] = ("h2",),
        check_server_name: bool = True,
        policy: TlsPolicy = _DEFAULT_POLICY,
    ) -> None:
        """Load the files; without a CA, the system's trust store is used. Raises `ConfigError`.

        With ``check_server_name`` false, any certificate from the CA is accepted. Use that only for connections that
        verify the name by other means.
        """
        self._files = files
        self._protocols = protocols
        self._check_server_name = check_server_name
        self._policy = policy
        self._stamp = policy.stamp(files)
        self._context = self._load()

    def _load(self) -> ssl.SSLContext:
        context = AlertContext(ssl.PROTOCOL_TLS_CLIENT)
        _prepare(context, self._files, self._protocols, self._policy)
        if self._files.authority is None:
            context.load_default_certs(ssl.Purpose.SERVER_AUTH)
        context.check_hostname = self._check_server_name
        return context

    def is_for_clients_only(self) -> bool:
        """Return whether this client presents a certificate that cannot be a machine's."""
        from plasmacloud.base.pki import read_certificate

        with suppress(ConfigError):
            return self._files.certificate is not None and not read_certificate(self._files.certificate).server
        return False

    @property
    def context(self) -> ssl.SSLContext:
        """The context for the next connection.

        Changed files are reloaded; if they are unusable, the old context is kept.
        """
        stamp = self._policy.stamp(self._files)
        if stamp != self._stamp:
            try:
                self._context = self._load()
                self._stamp = stamp
            except ConfigError as error:
                log.warning("the new certificate cannot be used; keeping the old one", reason=str(error))
        return self._context


def common_name(certificate: dict[str, Any] | None) -> str:
    """Return the common name from `ssl.SSLObject.getpeercert`, or "" if no certificate was presented or verified."""
    for part in (certificate or {}).get("subject", ()):
        for kind, value in part:
            if kind == "commonName":
                return str(value)
    return ""


def _prepare(context: ssl.SSLContext, files: TlsFiles, protocols: tuple[str, ...], policy: TlsPolicy) -> None:
    files.check()
    policy.restrict(context)
    context.set_alpn_protocols(list(protocols))
    if files.certificate is not None:
        assert files.key is not None
        for path in (files.certificate, files.key):
            _check_readable(path)
        try:
            context.load_cert_chain(files.certificate, files.key, password=_no_password)
        except (ssl.SSLError, ValueError, OSError) as error:
            raise ConfigError(
                f"TLS: {files.certificate} and {files.key} cannot be used together: {_reason(error)}",
                hint="both must be PEM, the key unencrypted and made for this certificate",
            ) from error
    if files.authority is not None:
        _check_readable(files.authority)
        try:
            context.load_verify_locations(files.authority)
        except (ssl.SSLError, OSError) as error:
            raise ConfigError(f"TLS: {files.authority} holds no PEM certificate: {_reason(error)}") from error
    policy.load_revocations(context)


def _check_readable(path: Path) -> None:
    with reported_as(ConfigError, f"TLS: cannot read {path}"), path.open("rb"):
        pass


def _no_password() -> str:
    """Reject encrypted keys, because a server cannot prompt for a password."""
    raise ValueError("the key is encrypted")


def _reason(error: Exception) -> str:
    return getattr(error, "reason", None) or str(error)
