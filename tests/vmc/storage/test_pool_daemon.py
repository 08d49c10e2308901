"""The process that serves disks: `qemu-storage-daemon`, or a QEMU without a machine."""

import asyncio
import os
import signal

import msgspec
import pytest
from nbd_client import Gone, NbdClient, is_open

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.daemon import DaemonError, StorageDaemon
from plasmacloud.vmc.storage.directory import PoolDirectory


@pytest.fixture
def address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture(params=["storage daemon", "QEMU without a machine"])
def daemon(request, tmp_path, address):
    try:
        qemu = find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    if request.param == "QEMU without a machine":
        qemu = msgspec.structs.replace(qemu, storage=None)
    elif qemu.storage is None:
        pytest.skip("there is no qemu-storage-daemon")
    files = PoolDirectory(tmp_path)
    host, port = address.split(":")
    yield StorageDaemon(qemu, Address(host, int(port)), tmp_path / "log", files.lock)
    files.close()


@pytest.fixture
def disk(tmp_path):
    path = tmp_path / "disk.raw"
    path.write_bytes(bytes(1 << 20))
    return path


def test_an_export_that_is_closed_takes_no_more_writes(daemon, address, disk):
    async def main() -> None:
        await daemon.start()
        await daemon.open("d", 1, "d.g1", disk)
        async with NbdClient(address, "d.g1") as old:
            await old.write(5, b"first")
            await daemon.close("d", 1)
            with pytest.raises(Gone):
                await old.write(5, b"late")
        assert not await is_open(address, "d.g1")

        await daemon.open("d", 2, "d.g2", disk)
        async with NbdClient(address, "d.g2") as new:
            assert (await new.read(5)).rstrip(b"\0") == b"first"
        await daemon.close("d", 2)
        await daemon.release("d")
        await daemon.stop()
        assert daemon.pid == 0

    asyncio.run(main())


def test_a_daemon_that_is_killed_has_no_exports_and_can_be_started_again(daemon, address, disk):
    async def main() -> None:
        await daemon.start()
        await daemon.open("d", 1, "d.g1", disk)
        os.kill(daemon.pid, signal.SIGKILL)
        await asyncio.wait_for(daemon.ended.wait(), 10)
        assert daemon.exports == {}
        with pytest.raises(DaemonError, match="is not running"):
            await daemon.open("d", 1, "d.g1", disk)
        daemon.exports.clear()
        await daemon.start()
        await daemon.open("d", 1, "d.g1", disk)
        assert await is_open(address, "d.g1")
        await daemon.stop()

    asyncio.run(main())


def test_a_taken_port_is_named(daemon, address):
    async def main() -> None:
        host, port = address.split(":")
        other = await asyncio.start_server(lambda *_: None, host, int(port))
        with pytest.raises(DaemonError, match=f"cannot serve disks on {address}: .*in use"):
            await daemon.start()
        other.close()

    asyncio.run(main())


def test_one_that_is_killed_while_it_starts_can_be_started_again(daemon):
    async def main() -> None:
        for _ in range(10):
            starting = asyncio.create_task(daemon.start())
            await asyncio.sleep(0.001)
            await daemon.kill()
            with pytest.raises(DaemonError):
                await starting
        await daemon.start()
        await daemon.stop()

    asyncio.run(main())
