"""TLS between a storage server, its hosts and the other servers of its pool.

Each server publishes whether it requires TLS (`DiskServer.tls`). Among servers, the address says so as an NBD URI does:
``nbds://HOST:PORT``. Without that prefix, the connection is plaintext.
"""

import ssl
from typing import Final

import msgspec

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model.records import HOSTS, HostRecord, decode_record
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.tls_credentials import FLAGS, TlsCredentials, is_complete

_TLS: Final = "nbds://"

log = get_logger("pool")


class TlsMissing(ConnectionError):
    """The other server requires TLS, and this one has no certificate."""


class PoolTls:
    """The TLS settings of a storage server. With ``required``, it accepts only TLS connections."""

    def __init__(self, credentials: TlsCredentials | None = None, *, required: bool = False) -> None:
        assert credentials is not None or not required
        self.credentials = credentials
        self.required = required
        self._client = None if credentials is None else ClientTls(credentials.files, protocols=())

    @classmethod
    def for_client(cls, files: TlsFiles | None) -> "PoolTls":
        """Return the settings of a process that only connects to storage servers."""
        tls = cls()
        tls._client = ClientTls(files, protocols=()) if files is not None and is_complete(files) else None
        return tls

    def context(self) -> ssl.SSLContext:
        """Return the context for connecting to another server. Raises `TlsMissing`."""
        if self._client is None:
            raise TlsMissing(f"the peer requires TLS, but this server has no certificate: {FLAGS}")
        return self._client.context


async def log_hosts_without_certificates(client: Client) -> None:
    """Log the hosts that have no certificate, and therefore cannot reach a server that requires TLS."""
    try:
        hosts = [decode_record(kv.value, HostRecord) for kv in await client.get(HOSTS, prefix=True)]
    except (ClientError, msgspec.MsgspecError) as error:
        log.debug("cannot check which hosts have certificates", problem=str(error))
        return
    if lacking := [host.name for host in hosts if not host.certificate]:
        log.warning(
            "these hosts have no certificate and cannot reach the disks", hosts=",".join(lacking), missing=FLAGS
        )


def address_of(server: DiskServer) -> str:
    """Return a server's address in the form that `parse_server` reads."""
    return f"{_TLS if server.tls else ''}{server.address}"


def parse_server(text: str) -> tuple[Address, bool]:
    """Return the address of another server, and whether it requires TLS."""
    return parse_address(text.removeprefix(_TLS), what="the address of a storage server"), text.startswith(_TLS)
