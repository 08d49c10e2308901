"""TLS credentials for guests' disk connections and live migrations.

The listening side decides whether TLS is required: the storage server for disks (`Export.tls`), the target host for
migrations (`MigrationTarget.tls`).
"""

from pathlib import Path
from typing import TYPE_CHECKING

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.config import HostConfig
from plasmacloud.vmc.host.qemu.confinement import GuestCredentials
from plasmacloud.vmc.tls_credentials import FLAGS, TlsCredentials, add_credentials, is_complete

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor


class NoCertificate(ConfigError):
    """The peer requires TLS, but this host has no certificate."""


class HostTls:
    """A host's TLS settings. ``required`` demands TLS for incoming migrations; ``credentials`` may be None."""

    def __init__(self, host: str, credentials: TlsCredentials | None, *, required: bool) -> None:
        self._host = host
        self.credentials = credentials
        self.required = required

    def stamp(self, *, needed: bool) -> str:
        """Return a value that changes when the certificate is renewed, or "" if TLS is not needed."""
        if not needed:
            return ""
        return "missing" if self.credentials is None else str(self.credentials.as_client()["id"])

    def as_client(self) -> dict[str, object]:
        """Return the client credentials as a QEMU ``-object``. Raises `NoCertificate`."""
        if self.credentials is None:
            raise NoCertificate(
                f"{self._host} has no certificate, but the peer requires TLS: start its `plasma host run` with {FLAGS}"
            )
        return self.credentials.as_client()

    async def for_connecting(self, monitor: "GuestMonitor", *, needed: bool) -> str:
        """Load client credentials into QEMU and return their ID, or "" for plain text.

        Raises `NoCertificate` or `MonitorError`.
        """
        return await add_credentials(monitor.execute, self.as_client()) if needed else ""

    async def for_listening(self, monitor: "GuestMonitor") -> str:
        """Load server credentials into QEMU and return their ID, or "" for plain text. Raises `MonitorError`."""
        if not self.required:
            return ""
        assert self.credentials is not None
        return await add_credentials(monitor.execute, self.credentials.as_server())


def host_tls(config: HostConfig, directory: Path) -> HostTls:
    """Build the host's TLS settings, with `TlsCredentials` kept in ``directory``. Raises `ConfigError`."""
    files = config.store.tls_files
    credentials = GuestCredentials(files, directory) if is_complete(files) else None
    return HostTls(config.name, credentials, required=config.tls)
