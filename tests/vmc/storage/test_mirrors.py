"""What the storage daemon notes, so that a copy which was complete once gets only that."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from nbd_client import NbdClient

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.daemon import StorageDaemon
from plasmacloud.vmc.storage.directory import PoolDirectory
from plasmacloud.vmc.storage.replication.mirrors import Mirrors
from plasmacloud.vmc.storage.replication.steps import MirrorState


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[list[StorageDaemon]]:
    try:
        qemu = find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    files = [PoolDirectory(tmp_path / name) for name in ("one", "other")]
    ports = free_ports(2)
    yield [
        StorageDaemon(qemu, Address("127.0.0.1", port), disks.directory / "log", disks.lock)
        for port, disks in zip(ports, files, strict=True)
    ]
    for disks in files:
        disks.close()


def test_changes_that_both_have_are_forgotten(daemons, tmp_path):
    disks = [tmp_path / "one" / "d.raw", tmp_path / "other" / "d.raw"]
    for disk in disks:
        disk.write_bytes(bytes(1 << 20))

    async def noted(daemon: StorageDaemon) -> int:
        nodes = await daemon.execute("query-named-block-nodes", {"flat": True})
        (bitmap,) = [bitmap for node in nodes for bitmap in node.get("dirty-bitmaps", ()) if bitmap.get("name")]
        return int(bitmap["count"])

    async def main() -> None:
        one, other = daemons
        changed = asyncio.Event()
        mirrors = Mirrors(one, lambda _: changed.set())
        await one.start()
        await other.start()
        try:
            await other.open_incoming("d", 1, "d.c1", disks[1], "")
            await one.open("d", 1, "d.g1", disks[0])
            address = str(other._listen)
            await mirrors.attach("d", disks[0], epoch=1, peer="other", address=address, export="d.c1")
            async with asyncio.timeout(10):
                while (mirror := mirrors.get("d")) is None or mirror.state is not MirrorState.READY:
                    changed.clear()
                    await changed.wait()
            async with NbdClient(str(one._listen), "d.g1") as guest:
                await guest.write(5, b"on both")
                assert await noted(one) > 0
                await mirrors.forget_old_changes()
                assert await noted(one) == 0
                assert mirrors.knows_changes("d", "other", 1, since=1)
                mirrors.begun("d", 2)
                assert mirrors.knows_changes("d", "other", 2, since=1)
                assert not mirrors.knows_changes("d", "other", 2, since=2), "it has lost data, and had no resync since"
                assert disks[1].read_bytes()[5 * 512 :].startswith(b"on both")
        finally:
            await one.kill()
            await other.kill()

    asyncio.run(main())
