"""The storage servers that are expected. A server's own record expires with it, so this one keeps it listed. No I/O."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base import store_keys
from plasmacloud.vmc.model.drives import DriveStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer

KNOWN_SERVERS: Final = store_keys.VMC + "server-history/v1/known/"
"""The prefix of `KnownServer` records. The leading controller writes them."""
_EXPECTED_NS: Final = 7 * 86_400 * 10**9
"""How long an offline server is listed after the last disk has left it."""


class KnownServer(msgspec.Struct, frozen=True):
    """The lasting facts of a server, with its drives marked as offline. ``on_host``: its machine was a VM host."""

    server: DiskServer
    on_host: bool = False
    offline_since_ns: int = 0

    @property
    def key(self) -> str:
        return f"{KNOWN_SERVERS}{self.server.host}:{self.server.pool}/{self.server.name}"


def expected_servers(
    known: Iterable[KnownServer],
    live: Mapping[str, DiskServer],
    disks: Iterable[Copies],
    hosts: Collection[str],
    now_ns: int,
) -> list[KnownServer]:
    """Return the live servers, and the offline ones that a disk needs or that nothing has replaced or removed."""
    own = [it for it in live.values() if not (it.stands_in_for or it.backend)]
    needed = {name for copies in disks for name in copies.complete}
    addresses = {(it.pool, it.address) for it in own}
    expected = [KnownServer(_lasting(it), it.host in hosts) for it in own]
    for each in known:
        server, since_ns = each.server, each.offline_since_ns or now_ns
        is_gone = (server.pool, server.address) in addresses or (each.on_host and server.host not in hosts)
        if server.name not in live and (server.name in needed or not (is_gone or now_ns > since_ns + _EXPECTED_NS)):
            expected.append(replace(each, offline_since_ns=since_ns))
    return expected


def offline_among(known: Iterable[KnownServer], live: Collection[str]) -> dict[str, DiskServer]:
    """Return the expected servers that are not live, by name."""
    return {each.server.name: each.server for each in known if each.server.name not in live}


def _lasting(server: DiskServer) -> DiskServer:
    drives = (DriveStatus(path=it.path, drive_class=it.drive_class, offline=True) for it in server.drives)
    return DiskServer(name=server.name, pool=server.pool, address=server.address, host=server.host, drives=(*drives,))
