"""Real agents on simulated machines keep their hosts' records current."""

import asyncio
import random

from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.kernel import Kernel


def test_running_agents_register_again_in_a_store_that_is_restored_to_before_their_start():
    kernel = Kernel(1)

    async def main():
        await (cloud := HostCloud(kernel)).start()
        backup = cloud.store.backup()
        cloud._cut_power_of(cloud.servers, random.Random(1))
        await cloud._recover()
        await asyncio.sleep(12)  # The records have stopped changing by then.
        cloud._old_backup(random.Random(1), "store-restored")
        cloud.store.restore(backup)
        await asyncio.sleep(10)
        assert not cloud._unregistered()

    kernel.run(main)
