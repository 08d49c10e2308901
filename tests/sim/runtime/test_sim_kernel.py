"""The simulated operating system, compared with the real one where that is possible."""

import asyncio
import errno
import os
import random
import secrets
import socket
import threading
import time
from pathlib import Path

import pytest

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.files.sparse_files import punch_hole
from plasmacloud.sim.kernel import Kernel
from plasmacloud.sim.kernel.directory_watch import watch_directories
from plasmacloud.sim.violation import Violation


def simulate(scenario, seed=1):
    kernel = Kernel(seed)
    return kernel.run(lambda: scenario(kernel))


async def on(machine, function, *arguments):
    return await machine.spawn("job", asyncio.Event().wait).call(lambda: asyncio.to_thread(function, *arguments))


def test_seed_decides_the_order_of_threads_and_all_randomness():
    async def scenario(_kernel):
        lock, order = threading.Lock(), []

        def work(name):
            for _ in range(20):
                with lock:
                    order.append(name)

        await asyncio.gather(*(asyncio.to_thread(work, name) for name in "abc"))
        return "".join(order), secrets.token_hex(), random.Random().random(), random.random(), time.time_ns()

    assert simulate(scenario, 1) == simulate(scenario, 1)
    assert all(one != other for one, other in zip(simulate(scenario, 1), simulate(scenario, 2), strict=True))


def test_files_behave_like_real_ones_and_leave_those_alone(tmp_path):
    def exercise():
        rng, reads = random.Random(1), []
        (tmp_path / "a").mkdir(parents=True)
        with (tmp_path / "a/file").open("w+b", buffering=0) as file:
            for _ in range(500):
                offset, length = (rng.randrange(1, 6) * 4096 + rng.choice((-1, 0, 0, 700)) for _ in range(2))
                match rng.randrange(4):
                    case 0:
                        file.truncate(offset)
                    case 1:
                        punch_hole(file.fileno(), offset, length)
                    case _:
                        os.pwrite(file.fileno(), rng.randbytes(length), offset)
                reads.append(os.pread(file.fileno(), rng.randrange(50_000), rng.randrange(20_000)))
        (tmp_path / "link").symlink_to((tmp_path / "a").rename(tmp_path / "b"))
        return reads, sorted(tmp_path.glob("*")), (tmp_path / "link/file").read_bytes()

    simulated = simulate(lambda kernel: on(kernel.outside, exercise))
    assert not list(tmp_path.iterdir())
    assert simulated == exercise()


def test_file_status_has_every_field_of_a_real_one():
    status = simulate(lambda kernel: on(kernel.outside, Path("/tmp").stat))
    assert vars(status).keys() == {name for name in dir(os.stat_result) if name.startswith("st_")}


def test_a_directory_watch_ends_its_wait_only_for_a_change_in_a_watched_directory():
    async def scenario(kernel):
        waits_s = []
        with watch_directories(Path("/tmp")) as files_change:
            for path in ("/tmp/a", "/tmp/a/b", "/other"):
                began_s = kernel.world.now_s
                Path(path).mkdir()
                await files_change(60.0)
                waits_s.append(round(kernel.world.now_s - began_s))
        return waits_s

    assert simulate(scenario) == [0, 60, 60]


def test_power_cut_keeps_synced_data_and_any_part_of_the_rest():
    def write():
        write_durably(Path("/file"), b"o" * 8192)
        os.pwrite(os.open("/file", os.O_RDWR), b"n" * 8192, 0)
        return boot_id()

    async def scenario(kernel):
        machine, outcomes = kernel.add_machine("a"), set()
        for _ in range(60):
            boot = await on(machine, write)
            machine.power_off(kernel.rng)
            machine.power_on()
            assert await on(machine, boot_id) != boot
            outcomes.add((await on(machine, Path("/file").read_bytes))[::4096])
        return outcomes

    assert simulate(scenario) == {b"oo", b"on", b"no", b"nn"}


def error_of(function, *arguments):
    with pytest.raises(OSError) as raised:
        function(*arguments)
    return raised.value.errno


def test_bad_sector_fails_reads_and_partial_writes_until_it_is_overwritten():
    def use():
        file = os.open("/file", os.O_RDWR)
        assert os.pread(file, 4096, 0) == b"o" * 4096
        assert error_of(os.pread, file, 2, 4095) == error_of(os.pwrite, file, b"n" * 512, 4096) == errno.EIO
        os.pwrite(file, b"n" * 4096, 4096)
        return os.pread(file, 2, 4095)

    async def scenario(kernel):
        machine = kernel.add_machine("a")
        assert machine.drive.install("/file", b"o" * 8192).damage(5000, None)
        return await on(machine, use)

    assert simulate(scenario) == b"on"


def test_failed_sync_loses_its_data_although_the_cache_shows_it_and_the_next_sync_succeeds():
    def use(drive):
        file = os.open("/file", os.O_RDWR)
        os.pwrite(file, b"n", 0)
        drive.fails = lambda operation, _inode: operation == "sync"
        assert error_of(os.fdatasync, file) == errno.EIO
        drive.heal()
        os.fdatasync(file)
        os.preadv(os.open("/file", os.O_RDONLY | os.O_DIRECT), [direct := bytearray(1)], 0)
        cached = os.pread(file, 1, 0)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        return direct, cached, os.pread(file, 1, 0)

    async def scenario(kernel):
        (machine := kernel.add_machine("a")).drive.install("/file", b"o")
        return await on(machine, use, machine.drive)

    assert simulate(scenario) == (b"o", b"n", b"o")


def test_further_drive_is_a_file_system_of_its_own():
    def use():
        write_durably(Path("/hdd/file"), b"data")
        assert os.path.ismount("/hdd")
        assert error_of(os.rename, "/hdd/file", "/file") == errno.EXDEV

    async def scenario(kernel):
        drive = (machine := kernel.add_machine("a")).mount("hdd")
        await on(machine, use)
        machine.power_off(kernel.rng)
        machine.power_on()
        return drive.capacity_bytes - drive.free_bytes(), await on(machine, Path("/hdd/file").read_bytes)

    assert simulate(scenario) == (4096, b"data")


def test_partition_holds_data_and_a_rebooted_peer_resets_the_connection():
    cleaned_up = []

    def echo():
        connection, _ = socket.create_server(("0.0.0.0", 7)).accept()
        try:
            while True:
                connection.sendall(connection.recv(100))
        finally:
            cleaned_up.append(True)

    async def scenario(kernel):
        server = kernel.add_machine("a")
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(server.address, 7)
        server.spawn("echo", lambda: asyncio.to_thread(echo))
        await asyncio.sleep(1)
        reader, writer = await asyncio.open_connection(server.address, 7)
        kernel.network.cut(server, kernel.outside)
        writer.write(b"held")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(1), 60)
        kernel.network.heal_all()
        assert await reader.readexactly(4) == b"held"
        server.power_off(kernel.rng)
        writer.write(b"lost")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(1), 60)
        server.power_on()
        with pytest.raises(ConnectionResetError):
            await reader.read(1)
        assert not cleaned_up

    simulate(scenario)


def test_bug_in_a_thread_fails_the_run_and_the_real_functions_return():
    async def scenario(_kernel):
        threading.Thread(target=lambda: 1 / 0).start()
        await asyncio.sleep(1)

    before = time.monotonic, open, socket.socket, boot_id()
    with pytest.raises(Violation, match="ZeroDivisionError"):
        simulate(scenario)
    assert (time.monotonic, open, socket.socket, boot_id()) == before
