"""A migration's target falls silent, and the agent of its source is down until the controller has given up."""

import asyncio

import pytest

from plasmacloud.base.hang_clock import Activity
from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.host import Host, install
from plasmacloud.sim.cloud.hosts.qemu_migration import Migration
from plasmacloud.sim.kernel import Kernel, current_process
from plasmacloud.vmc.host.agent import agent
from plasmacloud.vmc.host.progress import watch
from plasmacloud.vmc.model.records import ARRIVALS, COPIES, DEPARTURES, OWNERS, Owner, Phase
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service import vms

MOMENTS = {
    "handshake": lambda qemu: qemu.migration.qmp_query_migrate({})["status"] == "setup",
    "copy": lambda qemu: qemu.migration.qmp_query_migrate({})["status"] == "active",
    "switchover": lambda qemu: qemu.status == "finish-migrate",
}


async def until(condition, within_s=60):
    async with asyncio.timeout(within_s):
        while not condition():
            await asyncio.sleep(0.05)


def abandon_migration(moment, *, lost_record=None, may_ptrace=True, within_s=15):
    """Check that the source's QEMU ends the migration ``within_s`` after the agent's return, and keeps its guest."""
    kernel, reached, agent_is_down = Kernel(1), [], set()
    exchange, run_agent = Migration._exchange, agent.run_agent

    async def exchange_with_silent_target(migration, *arguments):
        if MOMENTS[moment](migration._qemu):
            reached.append(moment)
            await until(lambda: agent_is_down)
        await exchange(migration, *arguments)

    async def run_agent_later(config):
        await until(lambda: current_process().machine not in agent_is_down)
        await run_agent(config)

    async def main():
        cloud = HostCloud(kernel)
        cloud._replicas = 2
        cloud.add_machines(3, guests_per_host=4)
        install(kernel, cloud.hosts)
        await cloud.launch("db")
        qemu, (copies,) = cloud.qemus.executing("db"), cloud.records(COPIES, Copies).values()
        source = qemu.process.machine
        (target,) = (host for host in cloud.hosts if host.name not in (source.name, copies.server, *copies.synced))
        kernel.patch(Migration, "_exchange", exchange_with_silent_target)
        kernel.patch(agent, "run_agent", run_agent_later)
        kernel.patch(watch, "read_activity", lambda _pid: Activity("S", 0.0))  # A silent QEMU counts as hung.
        if not may_ptrace:
            kernel.patch(Host, "shut_down_sockets", lambda *_: None)

        cloud.command(lambda client: vms.migrate(client, "db", target.name))
        await until(lambda: reached)
        for machine in (source, cloud.store_machine):
            kernel.network.cut(target.machine, machine)
        agent_is_down.add(source)
        next(process for process in source.processes if process.name == "agent").kill()
        await until(lambda: cloud.records(OWNERS, Owner)["db"].phase is Phase.RUNNING)
        if lost_record:
            await cloud._client.delete(lost_record + "db")
        assert MOMENTS[moment](qemu)

        agent_is_down.clear()
        await until(lambda: qemu.migration.qmp_query_migrate({})["status"] == "cancelled", within_s)
        since_s = kernel.world.now_s
        await cloud.eventually("progress", lambda: cloud._without_write(["db"], since_s), 10)
        await cloud.finish()
        assert cloud.qemus.executing("db") is qemu

    kernel.run(main)


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_new_agent_cancels_the_migration(moment):
    abandon_migration(moment)


def test_a_new_agent_does_not_need_the_record_that_the_next_target_overwrites():
    abandon_migration("handshake", lost_record=ARRIVALS)


@pytest.mark.parametrize("obstacle", [{"may_ptrace": False}, {"lost_record": DEPARTURES}], ids=["ptrace", "restore"])
def test_the_keeper_releases_a_blocked_qemu_if_the_agent_cannot(obstacle):
    abandon_migration("switchover", within_s=40, **obstacle)
