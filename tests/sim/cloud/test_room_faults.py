"""The real keepers, agents, storage servers and controller outlast a replugged cable and a switch reboot."""

import asyncio

import pytest

from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.host import install
from plasmacloud.sim.cloud.hosts.qemu_migration import Migration
from plasmacloud.sim.cloud.search.plan import Plan, Step
from plasmacloud.sim.cloud.search.workers import workers
from plasmacloud.sim.kernel import Kernel
from plasmacloud.vmc.service import failover, vms

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def test_no_guest_restarts_although_the_hosts_have_two_links():
    steps = Step("add-second-links"), Step("replug-cable", 1.0, 12), Step("reboot-switch", 1.0, 21)
    with workers() as run:
        outcome = run(Plan("hosts", 1, steps))
    assert not outcome.rule, "\n".join((*outcome.steps, outcome.text))
    assert outcome.states["guests-outlast-network-fault"] == 2


@pytest.mark.parametrize("unplugged_s", [2.6, 5.0])
def test_a_guest_that_a_replugged_cable_has_paused_does_not_wait_for_its_migration(unplugged_s):
    kernel, copy_memory = Kernel(1), Migration._copy_memory

    async def copy_slowly(*arguments):
        await asyncio.sleep(60)
        await copy_memory(*arguments)

    async def main():
        cloud = HostCloud(kernel)
        cloud.add_machines(3, guests_per_host=4)
        install(kernel, cloud.hosts)
        await cloud.launch("db")
        await failover.set_restart_delay(cloud._client, 15)
        kernel.patch(Migration, "_copy_memory", copy_slowly)
        cloud.command(lambda client: vms.migrate(client, "db", ""))
        await asyncio.sleep(3)
        source = cloud.qemus.executing("db")
        assert source.migration.qmp_query_migrate({})["status"] == "active"
        for other in kernel.machines.values():
            kernel.network.cut(source.process.machine, other)
        await asyncio.sleep(unplugged_s)
        assert source.status != "running" or source.guest._is_paused
        kernel.network.heal_all()
        await cloud.eventually("vm-runs", lambda: "" if source.resumptions > 1 else "db is still paused", 10.0)

    kernel.run(main)
