"""Real storage servers on simulated machines, of which one answers its probes but acts late on the records."""

import asyncio

import pytest

from plasmacloud.sim.cloud.scripted_vm import ScriptedVm
from plasmacloud.sim.cloud.server_cloud import ServerCloud
from plasmacloud.sim.cloud.storage_steps import replicas
from plasmacloud.sim.kernel import Kernel, current_process
from plasmacloud.vmc.storage.builtin.server.server import PoolServer

LAG_S = 6


class OneSpareServer(ServerCloud):
    async def start(self):
        for name in ("s1", "s2", "s3"):
            self._add_server(self.kernel.add_machine(name))
        self._hosts = [self.kernel.add_machine("h1")]
        self.vm = ScriptedVm(self, self._client, "db", self._hosts)
        self.in_background(self.vm.run())
        await self._await_redundancy()

    def guests(self):
        return [self.vm.guest]


@pytest.mark.parametrize(("slow_s", "is_copied"), [(60, False), (180, True)])
def test_a_slow_secondary_is_replaced_by_a_full_copy_only_if_it_stays_slow(slow_s, is_copied):
    kernel, execute, slow_machines, resyncs = Kernel(1), PoolServer._execute, [], []

    async def execute_late(*arguments):
        if current_process().machine in slow_machines:
            await asyncio.sleep(LAG_S)
        await execute(*arguments)

    def observe(_process, event, facts):
        if event in ("starting a replica resync", "replica resync failed; it will be retried"):
            resyncs.append((facts["server"], facts.get("what", "failed")))

    async def main():
        kernel.patch(PoolServer, "_execute", execute_late)
        await (cloud := OneSpareServer(kernel)).start()
        primary, secondary = next(replicas(cloud))[2]
        (spare,) = set(cloud.servers) - {primary, secondary}
        kernel.on_log.append(observe)
        slow_machines.append(secondary.machine)
        secondary.process.kill()
        await asyncio.sleep(slow_s)
        assert resyncs.count((secondary.name, "failed")) >= 3, resyncs
        slow_machines.clear()
        await cloud.finish()
        assert ((spare.name, "whole disk") in resyncs) == is_copied, resyncs

    kernel.run(main)
