"""Renaming a VM, as far as the store is concerned. `test_tls_plane` renames one that has replicas and a snapshot."""

from typing import cast

import msgspec
import pytest
from msgspec.structs import replace
from unreliable_client import UnreliableClient, spec_of, with_client

from plasmacloud.client import Client
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.records import CloudInit, Move, Owner, Phase, encode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.requests.rename import rename

SEED = CloudInit(user_data="#cloud-config\n")
SERVER = DiskServer(name="s1", pool="default", address="a:1")


@pytest.fixture(autouse=True)
def empty(vm_store):
    yield

    async def clean(client):
        for prefix in ("/plasmacloud/vmc/", network_records.PREFIX):
            await client.delete(prefix, prefix=True)

    with_client(vm_store, clean)


async def stopped_vm(client):
    """Create the VM ``web``, which has run once."""
    spec = await vms.launch(client, "ticker", "web", running=False, cloud_init=SEED)
    copies = Copies(vm="web", uuid=spec.uuid, pool="default", epoch=1, server="s1", holders=("gone", "s1"))
    for key, record in {
        records.OWNERS + "web": Owner(uuid=spec.uuid, generation=3, phase=Phase.STOPPED),
        records.move_key("web", 3): Move(uuid=spec.uuid, generation=3, cause="started"),
        records.COPIES + spec.disk: copies,
        records.SERVERS + "default/s1": SERVER,
    }.items():
        await client.put(key, encode_record(record))
    return spec


@pytest.mark.parametrize("lost_answers", [0, 1])
def test_a_rename_updates_every_record_and_reference(vm_store, lost_answers):
    async def work(client):
        before = await stopped_vm(client)
        await vms.launch(client, "ticker", "proxy", after=["web"])
        groups = Topology(group={"locked": SecurityGroup(members=("web",))})
        await client.put(network_records.TOPOLOGY, msgspec.json.encode(groups))
        earlier = await vms.read_inventory(client)
        renamed = await rename(cast(Client, UnreliableClient(client, lost_answers=lost_answers)), "web", "shop")

        assert renamed == await spec_of(client, "shop") == replace(before, name="shop", original_name="web")
        assert not [kv.key for kv in await client.get("/plasmacloud/", prefix=True) if b"web" in kv.key.split(b"/")]
        assert (await vms.read_inventory(client)).vms["shop"].owner.generation == 3
        assert [move.generation for move in await vms.read_moves(client, "shop")] == [3]
        events = events_between(earlier, await vms.read_inventory(client))
        assert [(it.name, it.what) for it in events] == [
            ("web", "is renamed"),
            ("shop", "is the new name of a renamed VM"),
        ]
        assert await stored_seed(client, renamed) == SEED
        assert (await read_replica_status(client)).copies[before.disk].vm == "shop"
        assert (await spec_of(client, "proxy")).after == ("shop",)
        assert (await read_state(client)).topology.group["locked"].members == ("shop",)

        assert (await rename(client, "shop", "store")).disk == before.disk
        clone = await vms.create_like(
            client, renamed, "copy", image="ticker", volumes=(), running=False, cloud_init=None
        )
        assert clone.disk.startswith("copy-")
        assert await rename(client, "store", "web") == before

    with_client(vm_store, work)


def test_a_refused_rename_changes_nothing(vm_store):
    async def work(client):
        await stopped_vm(client)
        await vms.launch(client, "ticker", "db")
        await change(client, lambda _: Topology(group={"open": SecurityGroup(members=("later",))}), trial_s=0)

        async def refused(name, new_name, message):
            revision = (await client.get("any")).header.revision
            with pytest.raises(vms.VmError, match=message):
                await rename(client, name, new_name)
            assert (await client.get("any")).header.revision == revision

        await refused("db", "other", "not stopped")
        await refused("web", "db", "already exists")
        await refused("web", "web", "already exists")
        await refused("web", "Web Shop", "not a valid VM name")
        await refused("web", "web@shop", "project|not a valid")
        await refused("wep", "other", "there is no VM")
        await refused("web", "later", "networks already use")
        await client.delete(records.SERVERS + "default/s1")
        await refused("web", "other", "offline")

    with_client(vm_store, work)


def test_a_concurrent_start_wins(vm_store):
    async def work(client):
        await stopped_vm(client)
        unlucky = UnreliableClient(client)
        unlucky.before_write = lambda: vms.start(client, "web")
        with pytest.raises(vms.VmRuns):
            await rename(cast(Client, unlucky), "web", "shop")
        assert list((await vms.read_inventory(client)).vms) == ["web"]

    with_client(vm_store, work)
