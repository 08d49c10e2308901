"""A planned move of a primary replica in a simulated cluster, and the pause of its guest."""

import asyncio

import pytest
from msgspec.structs import replace

from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.host import install
from plasmacloud.sim.cloud.hosts.qemu import Qemu
from plasmacloud.sim.kernel import Kernel
from plasmacloud.vmc.host.agent import reconcile
from plasmacloud.vmc.host.agent.disk_failover import DiskFollower
from plasmacloud.vmc.host.agent.guest_loop import GuestLoop
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import (
    COPIES,
    EXPORTS,
    OWNERS,
    REPORTS,
    SERVERS,
    VMS,
    Owner,
    Report,
    RunState,
    VmSpec,
    encode_record,
)
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.storage.builtin.decisions.state import Attach
from plasmacloud.vmc.storage.builtin.server.record_writer import RecordWriter
from plasmacloud.vmc.storage.builtin.server.server import PoolServer

PAUSE = "pausing guest on request or for a disk move"
HANDOVER = "handing the primary role of a disk to another server"


async def start(kernel, *, target_has_replica):
    """Return a cluster with one VM, the VM's host, and a target for its migration."""
    cloud = HostCloud(kernel)
    cloud._replicas = 2
    cloud.add_machines(4, guests_per_host=4)
    install(kernel, cloud.hosts)
    await cloud.launch("db")
    (copies,), source = cloud.records(COPIES, Copies).values(), cloud.records(OWNERS, Owner)["db"].host
    others = (host.name for host in cloud.hosts if host.name not in (source, copies.server))
    return cloud, source, next(name for name in others if (name in copies.synced) == target_has_replica)


async def until(condition):
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.01)


def migrate_with_disk(copy_s=0, *, guest_pauses=True):
    """Return the times of the events. With `copy_s`, the target has no replica yet."""
    kernel, times = Kernel(1), {}
    execute, take_over, flush = PoolServer._execute, GuestLoop._take_over, Qemu.flush

    async def flush_slowly(qemu):
        await asyncio.sleep(0.1)
        return await flush(qemu)

    async def copy_slowly(*arguments):
        if HANDOVER not in times and any(isinstance(each, Attach) for each in arguments):
            await asyncio.sleep(copy_s)
        await execute(*arguments)

    async def note_arrival(*arguments):
        await take_over(*arguments)
        times["arrival"] = kernel.world.now_s

    async def main():
        cloud, _, target = await start(kernel, target_has_replica=not copy_s)
        kernel.patch(PoolServer, "_execute", copy_slowly)
        kernel.patch(Qemu, "flush", flush_slowly)
        kernel.patch(GuestLoop, "_take_over", note_arrival)
        if not guest_pauses:
            kernel.patch(reconcile, "_is_held", lambda _: False)
        kernel.on_log.append(lambda _process, event, _facts: times.setdefault(event, kernel.world.now_s))
        cloud.command(lambda client: vms.migrate(client, "db", target, with_disk=True))
        await asyncio.sleep(copy_s + 10)
        assert [it.server for it in cloud.records(COPIES, Copies).values()] == [target]
        await cloud.finish()

    kernel.run(main)
    return times


@pytest.mark.parametrize("copy_s", [0, 4])
def test_the_guest_runs_after_its_migration_and_pauses_and_flushes_before_the_handover(copy_s):
    times = migrate_with_disk(copy_s)
    assert times["arrival"] + max(copy_s, 0.4) < times[PAUSE]
    assert times[PAUSE] + 0.1 < times[HANDOVER] < times["resuming guest"] < times[PAUSE] + 0.5


def test_a_guest_that_does_not_pause_delays_the_handover_only_briefly():
    times = migrate_with_disk(guest_pauses=False)
    assert PAUSE not in times
    assert 2 < times[HANDOVER] - times["arrival"] < 4


def test_a_migration_that_is_requested_during_the_pause_waits_for_its_end():
    kernel, follow = Kernel(1), DiskFollower.follow

    async def follow_slowly(*arguments):
        await asyncio.sleep(1)
        await follow(*arguments)

    async def main():
        cloud, source, target = await start(kernel, target_has_replica=True)
        kernel.patch(DiskFollower, "follow", follow_slowly)
        cloud.command(lambda client: vms.migrate(client, "db", target, with_disk=True))
        await until(lambda: cloud.records(COPIES, Copies).popitem()[1].server == target)
        assert cloud.records(REPORTS, Report)["db"].state is RunState.PAUSED
        cloud.command(lambda client: vms.migrate(client, "db", source))
        await asyncio.sleep(5)
        owner = cloud.records(OWNERS, Owner)["db"]
        assert (owner.host, owner.stayed) == (source, "")
        await cloud.finish()

    kernel.run(main)


@pytest.mark.parametrize("agent_restarts", [False, True])
def test_a_guest_returns_to_its_primary_after_a_restored_record_has_named_another_server(agent_restarts):
    kernel, broken = Kernel(1), []
    publish, yank = RecordWriter.publish, Qemu.qmp_yank

    def note_yank(qemu, arguments):
        broken.extend(arguments["instances"])
        yank(qemu, arguments)

    async def publish_after_yank(*arguments):
        await until(lambda: broken)
        await publish(*arguments)

    async def main():
        cloud, _, _ = await start(kernel, target_has_replica=True)
        export, qemu = cloud.records(EXPORTS, Export)["db"], cloud.qemus.executing("db")
        other = next(it.address for it in cloud.records(SERVERS, DiskServer).values() if it.address != export.address)
        kernel.patch(Qemu, "qmp_yank", note_yank)
        kernel.patch(RecordWriter, "publish", publish_after_yank)
        await cloud._client.put(EXPORTS + "db", encode_record(replace(export, address=other)))
        await until(lambda: broken)
        agent = next(process for process in qemu.process.machine.processes if process.name == "agent")
        agent.pause()
        await until(lambda: cloud.records(EXPORTS, Export)["db"] == export)
        agent.kill() if agent_restarts else agent.resume()
        since_s = kernel.world.now_s
        await cloud.eventually("progress", lambda: cloud._without_write(["db"], since_s), 30)
        assert cloud.qemus.executing("db") is qemu
        await cloud.finish()

    kernel.run(main)


@pytest.mark.parametrize(("moving", "cause"), [(True, ": its primary replica is moving"), (False, "")])
def test_the_event_names_the_cause_of_a_pause_only_if_it_is_known(moving, cause):
    kernel = Kernel(1)

    async def main():
        cloud, _, _ = await start(kernel, target_has_replica=True)
        kinds = (VMS, VmSpec), (OWNERS, Owner), (EXPORTS, Export), (REPORTS, Report)
        spec, owner, export, report = (cloud.records(*kind)["db"] for kind in kinds)
        running = Vm(name="db", spec=spec, owner=owner, export=replace(export, moving=moving), report=report)
        paused = replace(running, report=replace(report, state=RunState.PAUSED))
        before, after = (Inventory(hosts={}, pools={}, vms={"db": vm}) for vm in (running, paused))
        assert [event.what for event in events_between(before, after)] == [f"is paused{cause}"]

    kernel.run(main)
