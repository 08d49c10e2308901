"""Where a VM is now, and how its host is reached: for `plasma vm console` and `screen`."""

from typing import TYPE_CHECKING, NamedTuple

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.network.names import is_switched

if TYPE_CHECKING:
    import ssl

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client


class NoConsole(PlasmaError):
    """There is nothing to connect with."""


class Place(NamedTuple):
    """``over``: the VM does not run, and nobody is going to start it by itself. ``screen``: it runs with one.

    ``network``: it is on a network of VMs.
    """

    host: str = ""
    address: str = ""
    over: str = ""
    screen: bool = False
    tls: bool = False
    network: bool = False

    def url(self, path: str) -> str:
        """Of a WebSocket of this host."""
        return f"{'wss' if self.tls else 'ws'}://{self.address}{path}"

    def context(self, files: "TlsFiles | None") -> "ssl.SSLContext | None":
        """For a connection to it; None: in plain text. Raises `NoConsole`."""
        if not self.tls:
            return None
        if files is None:
            raise NoConsole(f"{self.host} speaks TLS only", hint="--cacert, --cert and --key")
        from plasmacloud.base.tls import ClientTls

        return ClientTls(files, protocols=("http/1.1",)).context


async def find_place(client: "Client", vm: str, *, last: bool = False) -> Place:
    """``last``: where it ran last will do. Raises `NoConsole` when there is no such VM."""
    spec = await _read(client, records.VMS + vm, records.VmSpec)
    if spec is None:
        raise NoConsole(f"there is no VM {vm}", hint="plasma vm list shows all")
    owner = await _read(client, records.OWNERS + vm, records.Owner)
    if owner is None or owner.uuid != spec.uuid:
        return Place()
    over = {Phase.STOPPED: "is stopped", Phase.FAILED: "has failed"}.get(owner.phase, "")
    name = owner.host if owner.phase in records.HAS_GUEST else ""
    if over or (last and not name):
        report = await _read(client, records.REPORTS + vm, records.Report)
        name = "" if report is None or report.uuid != spec.uuid else report.host
    host = await _read(client, records.HOSTS + name, records.HostRecord) if name else None
    screen = spec.screen if owner.screen is None else owner.screen
    if host is None:
        return Place(name, "", over, screen)
    segment = spec.segment if owner.network is None else owner.segment
    return Place(name, host.console, over, screen, host.tls, network=is_switched(segment))


async def _read(client: "Client", key: str, kind: type[records.Record]) -> records.Record | None:
    found = (await client.get(key)).kvs
    return records.decode_record(found[0].value, kind) if found else None
