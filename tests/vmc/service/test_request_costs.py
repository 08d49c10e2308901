"""A request for one VM runs the same number of Python lines beside few and many others, and kept sums stay exact."""

import contextlib
import itertools
import random
import sys

import pytest
from msgspec.structs import replace

from plasmacloud.base.release_levels import LEVEL
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.nics import mac_address, parse_nic
from plasmacloud.common.network_model.occupancy import numbers_of
from plasmacloud.common.network_model.topology import Network, SecurityGroup, Topology
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.vmc.api.bodies import vm_answer
from plasmacloud.vmc.controller.capacity import host_capacities
from plasmacloud.vmc.model import quotas, records
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import HostLease, HostRecord, Owner, Phase, VmSpec
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord
from plasmacloud.vmc.model.trash import trash_name
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.protection import read_protections
from plasmacloud.vmc.service.requests.rename import rename
from plasmacloud.vmc.service.tallies import tallies_of
from plasmacloud.vmc.service.vms.live_inventory import read_cluster, share_mirror
from plasmacloud.vmc.service.vms.reads import read_address_space
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time

GIB = 1 << 30
HOSTS = ("a", "b", "c")
COUNTED = ("/plasmacloud/vmc/", "/plasmacloud/control/", "/plasmacloud/common/", "/plasmacloud/identity/")


def host_record(name, memory_mib=1 << 20):
    about = {"boot_id": "1", "accelerator": "kvm", "qemu": "10.0", "hardware": NEWEST, "tunnels": True}
    return HostRecord(name=name, incarnation="1", cpus=512, memory_mib=memory_mib, **about)


def server_record(name, host):
    return DiskServer(name=name, pool="default", address=f"{name}:1", host=host, total_bytes=9999 * GIB, free_bytes=GIB)


def pool_record(image_gib):
    return PoolRecord(name="default", address="a:1", images=("ticker",), image_bytes={"ticker": image_gib * GIB})


def cloud(limits):
    client = VirtualClient({LEVEL_KEY: LEVEL, records.POOLS + "default": pool_record(1)})
    client.write(network_records.TOPOLOGY, Topology(network={"lan": Network(subnet="10.0.0.0/16")}))
    client.write(LIMITS + "default", limits)
    for name in HOSTS:
        client.write(records.HOSTS + name, host_record(name))
        client.write(records.ALIVE + name, HostLease(incarnation="1"))
        client.write(report_key(name, HEARTBEAT_SOURCE), encode_report(()))
        client.write(f"{records.SERVERS}default/{name}", server_record(name, name))
    return client


def records_of(number, host, name="", segment="", **settings):
    """Return the records of a running VM on the network lan."""
    name, uuid = name or f"vm{number}", f"{number:06x}00-0000-4000-8000-000000000000"
    segment = segment or f"ovn:lan:10.0.{number // 200 + 1}.{number % 200}/16"
    spec = VmSpec(name=name, uuid=uuid, image="ticker", segment=segment, **settings)
    owner = Owner(uuid=uuid, generation=1, phase=Phase.RUNNING, host=host, incarnation="1", cpus=2, segment=segment)
    copies = Copies(vm=name, uuid=uuid, pool="default", epoch=1, server="a", replica="b", in_sync=True, size_bytes=GIB)
    return {records.VMS + name: spec, records.OWNERS + name: owner, records.COPIES + spec.disk: copies}


def write_all(client, stored):
    for key, record in stored.items():
        client.write(key, record)


@contextlib.contextmanager
def counting_lines():
    lines, previous = [], sys.gettrace()

    def trace(frame, _event, _argument):
        lines.append((frame.f_code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(lambda frame, *_: trace if any(it in frame.f_code.co_filename for it in COUNTED) else None)
    try:
        yield lines
    finally:
        sys.settrace(previous)


async def lines_beside(others, request):
    """Return the lines of a request that follows the start of another VM. The others run on the host b."""
    client = cloud(ProjectLimits(vms=1000, cpus=9999, disk_bytes=9999 * GIB))
    for number in range(others):
        write_all(client, records_of(number + 10, "b"))
    write_all(client, records_of(0, "a", "web"))
    async with share_mirror(client):
        for number in (1, 2):
            write_all(client, records_of(number, "c"))
            with counting_lines() if number == 2 else contextlib.nullcontext() as lines:
                await request(client, f"new{number}")
    return len(lines)


@pytest.mark.parametrize("network", ["none", "lan", "implicit"])
@in_virtual_time
async def test_creating_a_vm_under_a_quota_costs_the_same_beside_many_others(network, monkeypatch):
    monkeypatch.setattr("uuid.uuid4", iter([f"ab{n:04x}00-0000-4000-8000-000000000000" for n in range(99)]).__next__)

    async def create(client, name):
        await vms.launch(client, "ticker", name, network=network, after=("web",))

    assert await lines_beside(200, create) == await lines_beside(20, create)


@in_virtual_time
async def test_describing_a_vm_costs_the_same_beside_many_others():
    async def describe(client, _name):
        protections = await read_protections(client)
        assert vm_answer(protections.inventory.vms["web"], protections).status.protected is not None

    assert await lines_beside(200, describe) == await lines_beside(20, describe)


@in_virtual_time
async def test_the_events_of_a_new_vm_cost_the_same_beside_many_others():
    async def follow(client, name):
        before = await vms.read_inventory(client)
        write_all(client, records_of(3, "a", name))
        assert [it.name for it in events_between(before, await vms.read_inventory(client))] == [name]

    assert await lines_beside(200, follow) == await lines_beside(20, follow)


@pytest.mark.parametrize(
    "request_",
    [
        lambda client: rename(client, "new", "renamed"),
        lambda client: change(client, lambda it: it.with_one("group", "ssh", SecurityGroup())),
    ],
    ids=["rename", "security group"],
)
@in_virtual_time
async def test_a_server_reads_no_other_vm_from_the_store(request_, monkeypatch):
    client, keys = cloud(ProjectLimits()), []
    write_all(client, records_of(1, "b"))
    send = client.txn

    async def watched(txn, **options):
        answer = await send(txn, **options)
        keys.extend(kv.key for result in answer.responses for kv in getattr(result, "kvs", ()))
        return answer

    async with share_mirror(client):
        await vms.launch(client, "ticker", "new", running=False)
        monkeypatch.setattr(client, "txn", watched)
        await request_(client)
    assert keys
    assert not [key for key in keys if b"vm1" in key]


def change_something(client, rng):
    number, host = rng.randrange(8), rng.choice(HOSTS)
    name, segment = f"vm{number}" + "@team" * (number % 2), rng.choice(("", "other", "ovn:lan:10.0.0.9/16"))
    settings = {
        "cpus": rng.randint(1, 4),
        "devices": Devices(host_devices=("gpu",) * rng.randrange(3)),
        "deleted": rng.random() < 0.1,
    }
    key, record = rng.choice(list(records_of(number, rng.choice((host, "")), name, segment, **settings).items()))
    if isinstance(record, Owner):
        record = replace(record, next_host=rng.choice(("", *HOSTS)))
    if isinstance(record, Copies):
        record = replace(record, size_bytes=rng.randrange(3) * GIB, server=host, deleted=rng.random() < 0.1)
    shared = {
        records.HOSTS + host: host_record(host, rng.randint(1, 2) << 20),
        records.ALIVE + host: HostLease(incarnation=rng.choice("112")),
        records.POOLS + "default": pool_record(rng.randint(1, 2)),
        f"{records.SERVERS}default/{host}": server_record(host, rng.choice((host, ""))),
    }
    key, record = rng.choice(list(shared.items())) if rng.random() < 0.2 else (key, record)
    if rng.random() < 0.15:
        client.erase(key)
    else:
        client.write(key, rng.choice([b"{", *[record] * 19]))


def rename_something(client, rng):
    """Rename a VM, or move it to another project or the trash. It keeps its disk."""
    names = "first", "second", "second@team", trash_name("second", "1")
    for prefix, name in itertools.product((records.VMS, records.OWNERS), names):
        client.erase(prefix + name)
    name = rng.choice(names)
    spec, owner, copies = records_of(99, rng.choice(HOSTS), name).values()
    spec, copies = replace(spec, original_name="first"), replace(copies, original_name="first")
    write_all(client, {records.VMS + name: spec, records.OWNERS + name: owner, records.COPIES + spec.disk: copies})


@pytest.mark.parametrize("seed", range(3))
@in_virtual_time
async def test_kept_sums_equal_fresh_ones_also_for_a_request_that_has_read_earlier(seed):
    client, rng, history = cloud(ProjectLimits()), random.Random(seed), []
    tallies, asked = tallies_of(client), [VmSpec(name="vm2", uuid="u", image="ticker", cpus=9)]
    async with share_mirror(client):
        for _ in range(120):
            for _ in range(rng.randint(1, 3)):
                (rename_something if rng.random() < 0.15 else change_something)(client, rng)
            history.append((await read_cluster(client, raw=True), await read_address_space(client)))
            for (inventory, replicas, view), state in (history[-1], rng.choice(history[-5:])):
                fresh = InventoryReader().read(dict(view.items()))
                assert (inventory, list(inventory.vms)) == (fresh, list(fresh.vms))
                assert (inventory.vms_by_host, host_capacities(inventory)) == (
                    fresh.vms_by_host,
                    host_capacities(fresh),
                )
                for project in ("default", "team"):
                    usage = quotas.usage_of(project, inventory, replicas.copies, {}, asked, tallies.usage)
                    assert usage == quotas.usage_of(project, fresh, fresh.replicas.copies, {}, asked)
                macs = {mac_address(vm.spec.uuid) for vm in fresh.vms.values() if vm.spec}
                assert set(tallies.mac_addresses(inventory)) == macs
                addresses = numbers_of(*(card.address for _, it in state.segments if (card := parse_nic(it))))
                assert set(tallies.networks.addresses(state, "default")) == addresses
                assert set(tallies.networks.unaddressed_networks(state, "default")) == set(state.implicit_networks)
