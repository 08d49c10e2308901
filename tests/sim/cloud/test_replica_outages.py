"""Real storage servers on simulated machines: the guest keeps writing when one replica dies, hangs or is full."""

import asyncio
import errno
import random

import pytest

from plasmacloud.sim.cloud.damage import FLIPPED_BIT
from plasmacloud.sim.cloud.disks import DiskCloud
from plasmacloud.sim.cloud.scripted_vm import ScriptedVm
from plasmacloud.sim.cloud.storage_steps import replicas, stall
from plasmacloud.sim.kernel import Kernel
from plasmacloud.vmc.storage.builtin.disk.replica import Replica
from plasmacloud.vmc.storage.builtin.server.record_writer import RecordWriter

PRIMARY, SECONDARY = 0, 1


def run(scenario):
    """Run a scenario on two servers and let them recover. Return the states and the kinds of resync."""
    kernel, resyncs = Kernel(1), []

    async def main():
        cloud = DiskCloud(kernel)
        cloud._hosts, cloud.vms = [kernel.add_machine("h1")], []
        for name in ("s1", "s2"):
            cloud._add_server(kernel.add_machine(name))
        cloud._add_vm(ScriptedVm(cloud, cloud._client, "db", cloud._hosts))
        await cloud._await_redundancy()
        kernel.on_log.append(
            lambda _, event, facts: "starting a replica resync" in event and resyncs.append(facts["what"])
        )
        await scenario(cloud, next(replicas(cloud))[2])
        await cloud.finish()

    kernel.run(main)
    return kernel.trace.counts, resyncs


@pytest.mark.parametrize("role", [PRIMARY, SECONDARY], ids=["primary", "secondary"])
@pytest.mark.parametrize("outage", ["killed", "cut off", "hung", "full"])
def test_a_replica_is_left_behind_and_returns_with_only_the_changes(outage, role):
    async def scenario(cloud, servers):
        await cloud.outlast_fault(random.Random(1), outage, role)
        if outage == "full":  # Only a write that needs new space fails, and the server's own check comes later.
            cloud.vms[0].guest.scatter()
            await asyncio.sleep(10)
        assert next(replicas(cloud))[2] == [servers[1 - role]]

    _, resyncs = run(scenario)
    assert resyncs
    assert outage == "full" or set(resyncs) == {"changes"}


def test_no_replica_is_dropped_while_all_drives_are_slow():
    async def scenario(cloud, servers):
        for server in servers:
            stall(cloud, server, "sync", 8.0, random.Random(1))
        guest = cloud.vms[0].guest
        for _ in range(14):
            guest.scatter()
            guest._weights, guest._fua_share = (0, 1, 1, 0, 0), 1.0  # Each request needs a sync.
            await asyncio.sleep(0.5)
        assert guest.is_stalled

    assert run(scenario)[1] == []


@pytest.mark.parametrize("seed", [1, 2])
def test_an_outdated_replica_holds_a_moment_of_the_past_when_its_primary_is_lost(seed):
    commit = RecordWriter.commit

    async def scenario(cloud, servers):
        async def never_finish_the_resync(writer, vm, disk, step, *arguments):
            if step.copies.server == servers[PRIMARY].name and vm.copies.joining in step.copies.synced:
                await asyncio.Event().wait()  # until the primary loses power
            await commit(writer, vm, disk, step, *arguments)

        cloud.kernel.patch(RecordWriter, "commit", never_finish_the_resync)
        await cloud._promote_outdated(random.Random(seed))

    states, _ = run(scenario)
    assert "outdated-replica-promoted" in states


def test_a_replica_returns_although_a_sync_fails_while_it_prepares_for_its_resync():
    forget_faults, failed = Replica.forget_faults, []

    def fail_first(replica):
        if not failed:
            failed.append(volume := replica.files.group.volumes[""])
            volume._fail_sync(OSError(errno.EIO, "Input/output error"))
        forget_faults(replica)

    async def scenario(cloud, _servers):
        cloud.kernel.patch(Replica, "forget_faults", fail_first)
        await cloud.outlast_fault(random.Random(1), "killed", SECONDARY)

    run(scenario)
    assert failed


def test_a_returning_replica_repairs_a_primary_that_has_lost_its_checksums_meanwhile():
    async def scenario(cloud, servers):
        (vm,), (disk, _, _), (primary, secondary) = cloud.vms, next(replicas(cloud)), servers
        vm.guest.is_quiet = True
        await asyncio.sleep(15)
        written = primary.contents(disk)
        for server in (secondary, primary):
            cloud._down_until_s[server] = cloud.kernel.world.now_s + 60
            server.process.terminate()
            await asyncio.sleep(5)
        assert next(replicas(cloud))[2] == [primary]
        cloud._damage.inflict(FLIPPED_BIT, random.Random(1))
        assert primary.contents(disk) != written
        directory, name = primary.sidecar(disk, "", ".crc")
        directory.drive.set_entries((directory, name, None))
        for server in servers:
            server.start()
        await asyncio.sleep(30)
        assert [server.contents(disk) == written for server in servers] == [True, True]

    run(scenario)


def test_a_guest_writes_after_a_rollback_while_it_repeats_its_first_reads():
    async def scenario(cloud, _):
        (vm,) = cloud.vms
        await vm.roll_back(0.0)
        vm.guest._recovery_reads = 1000
        await cloud.outlast_fault(random.Random(1), "hung", PRIMARY)

    assert "rollback" in run(scenario)[0]
