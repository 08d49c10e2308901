"""How a server of disks speaks with hosts, and with the other servers of its pool.

Each of them says for itself whether it speaks TLS only (`DiskServer.tls`). Among servers the address says so, as URLs
of NBD do: ``nbds://HOST:PORT``; without it the connection is in plain text.
"""

import ssl
from typing import Final

import msgspec

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model.records import HOSTS, DiskServer, HostRecord, decode_record
from plasmacloud.vmc.tls_credentials import FLAGS, TlsCredentials

_TLS: Final = "nbds://"

log = get_logger("pool")


class TlsMissing(ConnectionError):
    """The other server speaks TLS only, and this one has no certificate."""


class PoolTls:
    """``required``: this server speaks TLS only. ``credentials`` None: it has no certificate."""

    def __init__(self, credentials: TlsCredentials | None = None, *, required: bool = False) -> None:
        assert credentials is not None or not required
        self.credentials = credentials
        self.required = required
        self._client = None if credentials is None else ClientTls(credentials.files, protocols=())

    def context(self) -> ssl.SSLContext:
        """For a connection to another server. Raises `TlsMissing`."""
        if self._client is None:
            raise TlsMissing(f"it speaks TLS only, and this server has no certificate: {FLAGS}")
        return self._client.context

    def as_client(self) -> dict[str, object]:
        """The same for QEMU. Raises `TlsMissing`."""
        self.context()
        assert self.credentials is not None
        return self.credentials.as_client()


async def name_hosts_without(client: Client) -> None:
    """Say which hosts cannot reach the disks of a server that speaks TLS only, if the store can tell."""
    try:
        hosts = [decode_record(kv.value, HostRecord) for kv in await client.get(HOSTS, prefix=True)]
    except (ClientError, msgspec.MsgspecError) as error:
        log.debug("it is not known which hosts have certificates", problem=str(error))
        return
    if lacking := [host.name for host in hosts if not host.certificate]:
        log.warning(
            "these hosts have no certificate and cannot reach the disks", hosts=",".join(lacking), missing=FLAGS
        )


def address_of(server: DiskServer) -> str:
    """As `parse_server` reads it."""
    return f"{_TLS if server.tls else ''}{server.address}"


def parse_server(text: str) -> tuple[Address, bool]:
    """Where another server is, and whether it speaks TLS."""
    return parse_address(text.removeprefix(_TLS), what="address of a pool's server"), text.startswith(_TLS)
