"""Find a VM's current host and its address, for `plasma vm console`, `screen` and `cli.vm.forward`."""

from typing import TYPE_CHECKING, NamedTuple

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.network_names import is_switched
from plasmacloud.vmc.model.records import Phase

if TYPE_CHECKING:
    import ssl

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client


class NoConsole(PlasmaError):
    """The VM's console, screen or port cannot be reached."""


class VmLocation(NamedTuple):
    """Where a VM runs, and how to connect to its host.

    ``over`` is set if the VM is not running and will not start automatically. ``screen`` is true if it runs with a
    display, and ``network`` if it is on a VM network.
    """

    host: str = ""
    address: str = ""
    over: str = ""
    screen: bool = False
    tls: bool = False
    network: bool = False

    def url(self, path: str) -> str:
        """Return the URL of a WebSocket endpoint on this host."""
        return f"{'wss' if self.tls else 'ws'}://{self.address}{path}"

    def context(self, files: "TlsFiles | None") -> "ssl.SSLContext | None":
        """Return the TLS context for this host, or None for plain text. Raises `NoConsole` without certificates."""
        if not self.tls:
            return None
        if files is None:
            raise NoConsole(f"{self.host} requires TLS", hint="pass --cacert, --cert and --key")
        from plasmacloud.base.tls import ClientTls

        return ClientTls(files, protocols=("http/1.1",)).context


async def locate_vm(client: "Client", vm: str, *, last: bool = False) -> VmLocation:
    """Locate a VM. With ``last``, fall back to its last host. Raises `NoConsole` if the VM does not exist."""
    spec = await _read(client, records.VMS + vm, records.VmSpec)
    if spec is None:
        raise NoConsole(f"there is no VM {vm}", hint="see `plasma vm list`")
    owner = await _read(client, records.OWNERS + vm, records.Owner)
    if owner is None or owner.uuid != spec.uuid:
        return VmLocation()
    over = {Phase.STOPPED: "is stopped", Phase.FAILED: "has failed"}.get(owner.phase, "")
    name = owner.host if owner.phase in records.HAS_GUEST else ""
    if over or (last and not name):
        report = await _read(client, records.REPORTS + vm, records.Report)
        name = "" if report is None or report.uuid != spec.uuid else report.host
    host = await _read(client, records.HOSTS + name, records.HostRecord) if name else None
    screen = spec.screen if owner.screen is None else owner.screen
    if host is None:
        return VmLocation(name, "", over, screen)
    segment = spec.segment if owner.network is None else owner.segment
    return VmLocation(name, host.console, over, screen, host.tls, network=is_switched(segment))


async def _read(client: "Client", key: str, kind: type[records.Record]) -> records.Record | None:
    found = (await client.get(key)).kvs
    return records.decode_record(found[0].value, kind) if found else None
