"""The records of a pool, from which tests compute placements."""

from collections import Counter

from plasmacloud.vmc.model.inventory import Host, Inventory, Vm
from plasmacloud.vmc.model.records import Drain, Owner, Phase, VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord, disk_name
from plasmacloud.vmc.storage.shared.disks.copy_schedule import MoveQueue
from plasmacloud.vmc.storage.shared.disks.placement import Placement

GIB = 1 << 30


class Pool:
    """The records of a pool whose server ``a`` runs on the host ``ha``, and so on."""

    def __init__(self, names="abc", replicas=2, zones=""):
        self.zones = {f"h{name}": zone for name, zone in zip(names, zones, strict=False)}
        self.servers, self.vms, self.copies, self.hosts, self.rebalances = {}, {}, {}, {}, {}
        self.pools = {"default": PoolRecord(name="default", address="a:1", replicas=replicas)}
        for name in names:
            self.server(name)

    def server(self, name, **changes):
        fields = {"host": f"h{name}", "free_bytes": 100 * GIB, "total_bytes": 100 * GIB, "images": ("os",)}
        self.servers[name] = DiskServer(name=name, pool="default", address=f"{name}:1", **fields | changes)

    def vm(self, name, on="", host="elsewhere", **changes):
        spec = VmSpec(name=name, uuid=name, **{"image": "os", "disk_bytes": GIB} | changes)
        self.vms[name] = Vm(name=name, spec=spec, owner=Owner(uuid=name, generation=1, phase=Phase.RUNNING, host=host))
        if on:
            self.put(name, on)

    def put(self, name, on, joining=""):
        first = {"replica": on[1], "in_sync": True, "newcomer": joining} if on[1:] else {"replica": joining}
        self.copies[disk_name(name, name)] = Copies(
            vm=name, uuid=name, pool="default", epoch=1, server=on[0], others=tuple(on[2:]), size_bytes=1, **first
        )

    def drain(self, host):
        self.hosts[host] = Host(name=host, drain=Drain(disks=True))

    @property
    def now(self):
        inventory = Inventory(hosts=self.hosts, pools=self.pools, vms=self.vms, zones=self.zones)
        return Placement(inventory, ReplicaStatus(self.servers, self.copies, self.rebalances))

    def best(self, name):
        return "".join(self.now.order(name)[: self.now.wanted(name)])

    def turns(self):
        return MoveQueue("default").turns(self.now, 1.0)

    def settle(self):
        """Carry out one step of a move at a time, as the servers do, and return the number of steps."""
        for steps in range(200):
            if not (disk := min(self.turns(), default="")):
                return steps
            copies = self.copies[disk]
            best, have = self.best(copies.vm), "".join(copies.complete)
            if copies.joining and copies.joining in best:
                self.put(copies.vm, have + copies.joining)
            elif missing := [name for name in best if name not in have]:
                self.put(copies.vm, have, joining=missing[0])
            elif have[0] != best[0]:
                self.put(copies.vm, best[0] + have[have[0] not in best :].replace(best[0], ""))
            else:
                self.put(copies.vm, best)
        raise AssertionError("the moves do not end")

    def counts(self):
        return sorted(Counter(name for copies in self.copies.values() for name in copies.complete).values())
