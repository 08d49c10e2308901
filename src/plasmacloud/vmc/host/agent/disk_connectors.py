"""Chooses how a running QEMU connects to the volumes of an export."""

from msgspec.structs import replace

from plasmacloud.vmc.host.agent.tls import HostTls
from plasmacloud.vmc.host.ceph.rbd_connector import RbdConnector, load_driver
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
from plasmacloud.vmc.host.qemu.nbd_connection import Connector, NbdConnector
from plasmacloud.vmc.model.storage_records import Export


class DiskConnectors:
    def __init__(self, tls: HostTls, data_dir: DataDir) -> None:
        self.tls = tls
        self._data_dir = data_dir

    async def prepare_target(
        self, guest: GuestView, export: Export, source_ca: str, monitor: GuestMonitor
    ) -> dict[str, object]:
        """Do what a migration's target can do before the guest is paused, and return its TLS parameters."""
        if export.rbd is not None:
            await load_driver(monitor)
        else:
            await self.tls.add_for_disk(monitor, guest, export)
        return await self.tls.add_for_target(monitor, guest, source_ca)

    async def open(self, monitor: GuestMonitor, guest: GuestView, export: Export) -> Connector:
        """Return the connector for an export. Raises `MonitorError` or `NoCertificate`."""
        if export.rbd is not None:
            return RbdConnector(monitor, guest, export, self._data_dir)
        # A restored store can briefly name another server. QEMU never revives a yanked node, so the names change.
        export = replace(export, opened_ns=export.opened_ns + guest.server_changes)
        credentials = await self.tls.add_for_disk(monitor, guest, export)
        return NbdConnector(monitor, export, credentials, self.tls.local_socket(guest, export))
