"""The TLS context of the NBD server.

Machines present a certificate from the cluster's CA. QEMU presents one from its host's CA (`guest_certificates`).
"""

import ssl
import threading
from collections.abc import Iterable

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.vmc.guest_certificates import guest_of

log = get_logger("pool")


class DiskTls:
    """Provides the context for each handshake. Any thread may call it. Raises `ConfigError`."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._lock = threading.Lock()
        self._tls = self._open()
        self._wanted: frozenset[str] = frozenset()
        self._loaded: set[str] = set()
        self._context = self._tls.latest()

    def _open(self) -> ServerTls:
        return ServerTls(
            self._files, require_client=True, protocols=(), also_admits=lambda der: guest_of(der) is not None
        )

    def trust_guests_of(self, authorities: Iterable[str]) -> None:
        """Set the PEM certificates of the hosts' CAs. This does not block."""
        self._wanted = frozenset(authorities)

    def latest(self) -> ssl.SSLContext:
        """Return the context for one handshake."""
        with self._lock:
            wanted = self._wanted
            if self._loaded - wanted:  # A context cannot forget a CA.
                self._tls = self._open()
            if (context := self._tls.latest()) is not self._context:
                self._context, self._loaded = context, set()
            for authority in wanted - self._loaded:
                try:
                    context.load_verify_locations(cadata=authority)
                except (ssl.SSLError, TypeError, ValueError) as error:
                    log.warning("a host's record has an unusable CA certificate", problem=str(error))
                self._loaded.add(authority)
            return context
