"""The definition that a replica saves, and the VM that is adopted from it."""

from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace
from unreliable_client import spec_of, with_client

from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.topology import Network, SecurityGroup, Topology
from plasmacloud.vmc.model.records import POOLS, SERVERS, VmSpec, Volume, encode_record
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord
from plasmacloud.vmc.model.vm_definitions import ORPHANS, Orphan, VmDefinition
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.adoption import adopt_disk
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState
from plasmacloud.vmc.storage.builtin.server.definitions import Definitions

SPEC = VmSpec(name="web", uuid="0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5", image="ticker")
RECORD = Copies(
    vm="web", uuid=SPEC.uuid, pool="default", epoch=1, server="s1", size_bytes=512, since_ns=2, history=(("b", 1),)
)


async def report_orphan(client, spec):
    await client.delete("/plasmacloud/", prefix=True)
    orphan = Orphan(server="s1", definition=VmDefinition(spec), copies=RECORD, generation=1)
    server = DiskServer(name="s1", pool="default", address="a:1")
    await client.put(POOLS + "default", encode_record(PoolRecord(name="default", address="a:1", images=("ticker",))))
    await client.put(SERVERS + "s1", encode_record(server))
    await client.put(f"{ORPHANS}s1/{spec.disk}", msgspec.json.encode(orphan))


def replica():
    """Return a disk handle that keeps its definition in memory."""
    files = Mock(definition=None, has_unsaved_record=False)
    return Mock(
        file_status=lambda: files,
        replica_state=lambda: ReplicaState(history=RECORD.history, record=RECORD),
        run=AsyncMock(side_effect=lambda _use, _save, definition: files.configure_mock(definition=definition)),
    )


def test_adoption_does_not_need_the_image_of_a_volume(vm_store):
    async def work(client):
        spec = replace(SPEC, volumes=(Volume(name="data", size_bytes=1 << 20, image="deleted"),))
        await report_orphan(client, spec)
        with pytest.raises(vms.VmError, match="has no image"):
            await vms.create(client, spec)
        await adopt_disk(client, spec.disk)
        assert (await spec_of(client, "web")).volumes == spec.volumes

    with_client(vm_store, work)


@pytest.mark.parametrize("networks", [{}, {"lan": Network(subnet="10.0.0.0/24", backend="socket")}])
def test_adoption_warns_of_a_missing_network(vm_store, networks):
    async def work(client):
        await report_orphan(client, replace(SPEC, segment="socket:lan:10.0.0.5/24"))
        await client.put(TOPOLOGY, msgspec.json.encode(Topology(network=networks)))
        warnings = (await adopt_disk(client, SPEC.disk)).warnings
        assert ("the network lan does not exist" in "".join(warnings)) == (not networks)

    with_client(vm_store, work)


def test_a_renamed_vm_is_saved_with_its_groups(vm_store):
    async def work(client):
        definitions, disk = Definitions(client, "s1", {}, Mock()), replica()
        for name in ("web", "shop"):
            await client.put(TOPOLOGY, msgspec.json.encode(Topology(group={"ssh": SecurityGroup((name,))})))
            await definitions._save(disk, replace(SPEC, name=name, segment="ovn:lan:10.0.0.5/24"), RECORD)
            assert list(disk.file_status().definition.groups) == ["ssh"]

    with_client(vm_store, work)


def test_the_restored_spec_of_a_predecessor_does_not_replace_the_definition(vm_store):
    async def work(client):
        definitions, disk = Definitions(client, "s1", {}, Mock()), replica()
        await definitions._save(disk, SPEC, RECORD)
        await definitions._save(disk, replace(SPEC, cpus=2), replace(RECORD, since_ns=1, history=(("a", 1),)))
        assert disk.file_status().definition.spec == SPEC

    with_client(vm_store, work)
