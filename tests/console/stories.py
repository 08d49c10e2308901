"""Situations to judge: what happens to a cluster in memory, seen through the console's eyes."""

from unittest import mock

import msgspec
from vm_cluster import Cluster

from plasmacloud.operations.health.overview import Overview, build_overview
from plasmacloud.operations.health.snapshot import Snapshot, SnapshotReader
from plasmacloud.vmc.controller import reconciler
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, disk_name
from plasmacloud.vmc.service.store_health import Member, StoreHealth

__all__ = ["Cluster", "Story", "store"]

GIB = 1024


def store(answering: int = 3, of: int = 3, *, leader: str = "h1") -> StoreHealth:
    """Members h1, h2, …; the last ones are silent."""
    members = tuple(Member(f"h{number}", number <= answering) for number in range(1, of + 1))
    return StoreHealth(members=members, leader=leader if answering > of // 2 else "", term=14)


class Story:
    """Hosts h1, h2, … of 30 GiB and 4 processors. ``health``: of the store."""

    def __init__(self, hosts: int = 3, *, health: StoreHealth | None = None) -> None:
        self.cluster = Cluster(0, alike=True)
        for number in range(1, hosts + 1):
            self.cluster.boot(f"h{number}", memory_mib=30 * GIB)
        self.health = health or store()

    def run(self, **gib: int) -> None:
        """Launch VMs of these sizes, one by one. Each goes to the least loaded host, even if that creates a risk."""
        for name, size in gib.items():
            self.cluster.launch(name, memory_mib=size * GIB)
            with mock.patch.object(reconciler, "spare_failover_capacity", return_value={}):
                self.cluster.settle()

    def pass_time(self, seconds: float) -> None:
        """Nothing else happens."""
        self.cluster.now_s += seconds

    def serve_disks(self, *servers: str, in_sync: bool = True) -> None:
        """Each VM has a disk on the first of these servers, and a copy on the second."""
        for server in servers:
            self.cluster.put(f"{records.SERVERS}default/{server}", DiskServer(name=server, pool="default", address=""))
        replica = servers[1] if len(servers) > 1 else ""
        for name, vm in self.snapshot().inventory.vms.items():
            assert vm.spec is not None
            disk = Copies(
                vm=name,
                uuid=vm.spec.uuid,
                pool="default",
                epoch=1,
                server=servers[0],
                replica=replica,
                in_sync=in_sync and bool(replica),
            )
            self.cluster.put(records.COPIES + disk_name(name, vm.spec.uuid), disk)

    def snapshot(self, **changes: object) -> Snapshot:
        now_ns = int(self.cluster.now_s * 1e9)
        return msgspec.structs.replace(SnapshotReader().read(self.cluster.store.view, self.health, now_ns), **changes)

    def look(self) -> Overview:
        return build_overview(self.snapshot())

    @property
    def sentence(self) -> str:
        now = self.look()
        return f"{now.verdict.level.sign} {now.verdict.sentence(now.now_ns)}"
