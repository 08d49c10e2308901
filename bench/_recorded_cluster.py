"""The records of hosts and running VMs that do not exist, for measuring what a large cluster costs its readers."""

import random
import uuid
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.base.release_levels import encode_registration
from plasmacloud.client import Client, Txn, put
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.vmc.model import hardware, records
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export

VMS_PER_HOST: Final = 40
_GIB: Final = 1 << 30
_TOTAL, _FREE = 16384 * _GIB, 9000 * _GIB


def recorded_cluster(addresses: Sequence[str], pool: str = "default") -> dict[str, bytes]:
    """Return the records of a host and a storage server for each address, and then those of their VMs, VM by VM."""
    hosts, chance = [f"r{number:02}" for number in range(len(addresses))], random.Random(1)
    machines, vms, sizes = dict[str, bytes](), dict[str, bytes](), defaultdict[str, dict[str, int]](dict)
    for number in range(VMS_PER_HOST * len(hosts)):
        holders = hosts[number % len(hosts)], hosts[(number + chance.randrange(1, min(5, len(hosts)))) % len(hosts)]
        identity = str(uuid.UUID(int=chance.getrandbits(128)))
        spec = records.VmSpec(
            name=f"vm{number:04}",
            uuid=identity,
            image="ticker",
            cpus=2,
            memory_mib=4096,
            disk_bytes=40 * _GIB,
            pool=pool,
        )
        of_vm = _running(spec, holders, addresses[number % len(hosts)])
        vms |= {key: msgspec.json.encode(record) for key, record in of_vm.items()}
        for holder in holders:
            sizes[holder][spec.disk] = 12 * _GIB
    for name, address in zip(hosts, addresses, strict=True):
        host = records.HostRecord(
            name=name,
            incarnation="1",
            boot_id="1",
            accelerator="kvm",
            qemu="7.2.0",
            cpus=64,
            memory_mib=480 << 10,
            certificate=True,
            hardware=hardware.NEWEST,
        )
        margins = dict.fromkeys(Fullness, _GIB)
        usage = FileSystemUsage(mount="/", margins=margins, replicas=sizes[name], total_bytes=_TOTAL, free_bytes=_FREE)
        server = DiskServer(
            name=name,
            pool=pool,
            host=name,
            address=address,
            file_systems=(usage,),
            total_bytes=_TOTAL,
            free_bytes=_FREE,
        )
        machines[records.HOSTS + name] = encode_registration(host)
        machines[records.ALIVE + name] = encode_registration(records.HostLease(incarnation="1"))
        machines[report_key(name, HEARTBEAT_SOURCE)] = encode_report(())
        machines[f"{records.SERVERS}{pool}/{name}"] = encode_registration(server)
    return machines | vms


async def write_records(client: Client, values: dict[str, bytes]) -> None:
    """Write each VM's records in one transaction, or the controller would place the VM itself."""
    txn = Txn()
    for key, value in values.items():
        if len(txn.success) >= (100 if key.startswith(records.VMS) else 128):
            await client.txn(txn)
            txn = Txn()
        txn = txn.then(put(key, value))
    await client.txn(txn)


def _running(spec: records.VmSpec, holders: tuple[str, str], address: str) -> dict[str, msgspec.Struct]:
    name, identity, (host, replica) = spec.name, spec.uuid, holders
    return {
        records.VMS + name: spec,
        records.OWNERS + name: records.Owner(
            uuid=identity,
            generation=1,
            phase=records.Phase.RUNNING,
            host=host,
            incarnation="1",
            cpus=2,
            memory_mib=4096,
        ),
        records.EXPORTS + name: Export(uuid=identity, generation=1, name=name, address=address),
        records.REPORTS + name: records.Report(uuid=identity, generation=1, host=host, state=records.RunState.RUNNING),
        records.COPIES + spec.disk: Copies(
            vm=name,
            uuid=identity,
            pool=spec.pool,
            epoch=2,
            server=host,
            replica=replica,
            in_sync=True,
            holders=holders,
            size_bytes=spec.disk_bytes,
            durable=True,
        ),
        f"{records.MOVES}{name}/{1:010}": records.Move(
            uuid=identity, generation=1, cause=Cause.LAUNCHED.value, to_host=host
        ),
    }
