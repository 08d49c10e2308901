"""Two real hosts without a storage server, and access to the RBD image of their VM ``clock``."""

from host_rig import HostCluster, ask_monitor

from plasmacloud.vmc.model.records import EXPORTS, REPORTS, Report, decode_record
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.ceph.librbd import open_image
from support.wait import wait_until

MIB = 1 << 20


class CephCluster(HostCluster):
    def __init__(self, directory, store, admin, **options):
        super().__init__(directory, store, hosts=("h1", "h2"), pools=(), **options)
        self.admin = admin

    def wait_ready(self):
        wait_until(lambda: self.plasma("host", "list").count(" ready ") == 2, "the hosts are ready")

    def logs(self):
        return "".join(file.read_text() for pattern in ("h?.log", "h?/*.log") for file in self.directory.glob(pattern))

    def record(self, prefix, kind):
        with self.store.client() as client:
            return decode_record(client.get(prefix + "clock").first.value, kind)

    def read(self, offset, count):
        namespace, name = self.record(EXPORTS, Export).rbd.images[""]
        with open_image(self.admin, name, namespace, read_only=True) as image:
            return image.read(offset, count)

    def wait_for_writes(self):
        before = self.read(0, MIB)
        wait_until(lambda: self.read(0, MIB) != before, "the guest writes", explain=self.logs)

    def ask_qemu(self, command, **arguments):
        report = self.record(REPORTS, Report)
        (path,) = self.directory.glob(f"{report.host}/vms/clock-*.g{report.generation}.qmp")
        return ask_monitor(str(path), command, **arguments)
