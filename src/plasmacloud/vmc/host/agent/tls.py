"""What of a host's guests crosses the network over TLS: their disks, and their memory when they move.

Whoever listens decides: a pool's server for the disks (`Export.tls`), the next host for the memory (`Arrival.tls`). A
host that has no certificate is told so by name.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.config import HostConfig
from plasmacloud.vmc.tls_credentials import FLAGS, TlsCredentials, add_credentials, is_complete

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor


class NoCertificate(ConfigError):
    """The other side speaks TLS only."""


class HostTls:
    """``required``: this host takes memory over TLS only. ``credentials`` None: it has no certificate."""

    def __init__(self, host: str, credentials: TlsCredentials | None, *, required: bool) -> None:
        self._host = host
        self.credentials = credentials
        self.required = required

    def stamp(self, *, needed: bool) -> str:
        """Of the certificate, if one is needed: another one after a renewal."""
        if not needed:
            return ""
        return "missing" if self.credentials is None else str(self.credentials.as_client()["id"])

    def as_client(self) -> dict[str, object]:
        """For a connection from here, as QEMU's command line wants it. Raises `NoCertificate`."""
        if self.credentials is None:
            raise NoCertificate(
                f"{self._host} has no certificate, and the other side speaks TLS only: "
                f"start its `plasma host run` with {FLAGS}"
            )
        return self.credentials.as_client()

    async def for_connecting(self, monitor: "GuestMonitor", *, needed: bool) -> str:
        """Name of what a running QEMU has to use; empty: plain text. Raises `NoCertificate` and `MonitorError`."""
        return await add_credentials(monitor.execute, self.as_client()) if needed else ""

    async def for_listening(self, monitor: "GuestMonitor") -> str:
        """The same for what comes to this host. Raises `MonitorError`."""
        if not self.required:
            return ""
        assert self.credentials is not None
        return await add_credentials(monitor.execute, self.credentials.as_server())


def host_tls(config: HostConfig, directory: Path) -> HostTls:
    """``directory``: for `TlsCredentials`. Raises `ConfigError`."""
    files = config.store.tls_files
    credentials = TlsCredentials(files, directory) if is_complete(files) else None
    return HostTls(config.name, credentials, required=config.tls)
