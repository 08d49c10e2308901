"""Progress, usage and the records of other servers' disks cost a storage server no work."""

import asyncio

from msgspec.structs import replace

from plasmacloud.operations.api.state import changes_between
from plasmacloud.vmc.model import replica_status
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.records import COPIES, SERVERS, VMS, VmSpec, encode_record
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, ResyncProgress
from plasmacloud.vmc.storage.builtin.server import registration
from plasmacloud.vmc.storage.builtin.server.figures import differs_only_in_figures
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.builtin.snapshots.change_filter import ChangeFilter
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time, running


def server(free=10_000, disk=500, done=0, **fields):
    usage = FileSystemUsage(mount="/", free_bytes=free, total_bytes=20_000, margins={}, replicas={"db": disk})
    resyncs = {"db": ResyncProgress(to="b", done_bytes=done)}
    return replace(DiskServer(name="a", pool="p", address="a:1", file_systems=(usage,), resyncs=resyncs), **fields)


def test_only_progress_and_a_small_drift_of_sizes_are_mere_figures():
    assert differs_only_in_figures(server(), server(free=9950, disk=550, done=7))
    for changed in server(free=9000), server(disk=700), server(resyncs={}), server(full=True), server(problem="hangs"):
        assert not differs_only_in_figures(server(), changed)
    assert not differs_only_in_figures(server(free=100), server(free=100, disk=550))


@in_virtual_time
async def test_progress_reaches_its_readers_without_rewriting_the_watched_record(tmp_path, monkeypatch):
    monkeypatch.setattr(registration, "in_thread", asyncio.to_thread)
    client, states = VirtualClient(), [server()]
    own = registration.Registration(client, server(), tmp_path, PoolSettings(), lambda: states[-1])

    async def publish(state):
        states.append(state)
        await asyncio.sleep(3)
        shown = replica_status.replica_status_in(mirror.view).servers["a"]
        assert shown.resyncs == state.resyncs
        assert [record.value for record in changes_between({}, mirror.view)[0]] == [encode_record(shown)]
        return mirror.view[SERVERS + "p/a"].version

    async with running(own.run()), client.mirror(replica_status.PREFIXES) as mirror:
        assert [await publish(server(done=done)) for done in range(4)][-1] == 1
        assert await publish(server(resyncs={})) == 2
        assert not client.keys(replica_status.SERVER_REPORTS)


@in_virtual_time
async def test_only_changes_of_its_own_disks_make_a_pass_over_the_snapshots_urgent():
    client, spec = VirtualClient({SERVERS + "p/a": server()}), VmSpec(name="db", uuid="1", image="")
    copies = Copies(vm="db", uuid="1", pool="p", epoch=1, server="b")
    steps = [
        (VMS + "db", spec, False),
        (COPIES + spec.disk, copies, False),
        (SERVERS + "p/a", server(done=1), False),
        (SERVERS + "p/b", server(name="b"), True),
        (COPIES + spec.disk, replace(copies, replica="a"), True),
        (VMS + "db", spec, True),
        (COPIES + spec.disk, copies, True),
    ]
    async with client.mirror([VMS, COPIES, SERVERS]) as mirror:
        mirror.subscribe(changes := ChangeFilter("a", mirror.current, lambda _disk: False))
        for key, record, is_urgent in steps:
            changes.is_urgent = False
            client.write(key, record)
            await asyncio.sleep(1)
            assert changes.is_urgent == is_urgent, record
