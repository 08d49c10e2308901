"""Real storage servers on simulated machines, of which one answers its probes but cannot take a resync."""

import asyncio
import errno

import pytest

from plasmacloud.sim.cloud.scripted_vm import ScriptedVm
from plasmacloud.sim.cloud.server_cloud import ServerCloud
from plasmacloud.sim.cloud.storage_steps import replicas
from plasmacloud.sim.kernel import Kernel, current_process
from plasmacloud.vmc.storage.builtin.disk.replica import Replica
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


@pytest.mark.parametrize(
    ("cause", "lasts_s", "is_copied"), [("slow", 60, False), ("slow", 180, True), ("broken", 40, True)]
)
def test_a_secondary_is_replaced_by_a_full_copy_only_if_it_is_broken_or_stays_slow(cause, lasts_s, is_copied):
    kernel, affected, resyncs = Kernel(1), [], []
    execute, prepare_root = PoolServer._execute, Replica._prepare_root

    async def execute_late(*arguments):
        if cause == "slow" and current_process().machine in affected:
            await asyncio.sleep(LAG_S)
        await execute(*arguments)

    def prepare_broken_root(*arguments):
        if cause == "broken" and current_process().machine in affected:
            raise OSError(errno.EISDIR, "Is a directory")
        prepare_root(*arguments)

    def observe(_process, event, facts):
        if event in ("starting a replica resync", "replica resync failed; it will be retried"):
            resyncs.append((facts["server"], facts.get("what", "failed")))

    async def main():
        kernel.patch(PoolServer, "_execute", execute_late)
        kernel.patch(Replica, "_prepare_root", prepare_broken_root)
        await (cloud := OneSpareServer(kernel)).start()
        primary, secondary = next(replicas(cloud))[2]
        (spare,) = set(cloud.servers) - {primary, secondary}
        kernel.on_log.append(observe)
        affected.append(secondary.machine)
        secondary.process.kill()
        await asyncio.sleep(lasts_s)
        assert resyncs.count((secondary.name, "failed")) >= 3, resyncs
        affected.clear()
        await cloud.finish()
        assert ((spare.name, "whole disk") in resyncs) == is_copied, resyncs

    kernel.run(main)
