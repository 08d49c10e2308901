"""A disk's volumes are created, grown and deleted on all replicas while the guest writes, and fail over together."""

import asyncio

import pytest
from nbd_client import Failed, NbdClient
from pool_rig import two_servers

from plasmacloud.guests import ticker
from plasmacloud.vmc.model.records import Phase, Volume
from support.wait import wait_until_async

EXPORT = "web-01234567.g1"
MIB = 1 << 20


def test_volumes_are_created_grown_failed_over_and_deleted(store, tmp_path):
    async def main():
        data = Volume(name="data", size_bytes=MIB)
        async with two_servers(store, tmp_path, disk_bytes=MIB, volumes=(data,)) as (first, second):
            assert (await first.proof("web", 1)).volumes == {"": MIB, "data": MIB}
            await first.owner("web", 1, phase=Phase.RUNNING)
            async with NbdClient(first.address, EXPORT) as root:
                volumes = Volume(name="data", size_bytes=4 * MIB), Volume(name="cd", image="ticker", size_bytes=MIB)
                await first.spec("web", disk_bytes=2 * MIB, volumes=(*volumes, Volume(name="bad", image="missing")))
                export = await first.export("web", lambda export: export.volume_problem)
                assert "there is no image 'missing'" in export.volume_problem
                sizes = {"": 2 * MIB, "data": 4 * MIB, "cd": MIB}
                await first.export("web", lambda export: export.volumes == sizes)
                await root.write(9, b"the connection was never closed")
            async with NbdClient(first.address, f"{EXPORT}.data") as guest:
                await guest.write(8000, b"in the new part")

            await first.spec("web", disk_bytes=MIB)  # as rewritten by a program that does not know volumes
            first.process.kill()
            moved = await first.export("web", lambda export: export.address == second.address)
            assert moved.volumes == sizes, "nothing shrinks or disappears because the spec lacks it"
            async with NbdClient(second.address, f"{EXPORT}.cd") as guest:
                assert await guest.read(0) == ticker.IMAGE[:512]
            async with NbdClient(second.address, f"{EXPORT}.data") as guest:
                assert (await guest.read(8000)).startswith(b"in the new part")
                await first.spec("web", volumes=(Volume(name="data", deleted=True),))

                async def is_deleted():
                    return not list(tmp_path.glob("**/*@data*"))

                first.process.start()
                await wait_until_async(is_deleted, explain=second.log)
                with pytest.raises(Failed):
                    await guest.write(0, b"late")
            copies = await first.copies("web", lambda copies: copies.in_sync)
            assert (copies.server, copies.volumes) == (second.server_name(), {"cd": MIB})

    asyncio.run(main())
