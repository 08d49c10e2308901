"""Servers of a pool, and their store as the controller and the hosts use it."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Self

import psutil
from nbd_client import NbdClient

from plasmacloud.base.hang_clock import read_activity
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client
from plasmacloud.vmc.model.failover_settings import LEASE_KEY
from plasmacloud.vmc.model.records import (
    COPIES,
    EXPORTS,
    IMAGE_SERVERS,
    OWNERS,
    VMS,
    Owner,
    Phase,
    VmSpec,
    Volume,
    decode_record,
    encode_record,
)
from plasmacloud.vmc.model.storage_records import Copies, Export, disk_name
from plasmacloud.vmc.storage.builtin.engine import change_log
from plasmacloud.vmc.storage.builtin.files.crc_file import read_record
from plasmacloud.vmc.storage.shared.images.image_files import STORED
from support.cli import PLASMA, Cli
from support.wait import DEADLINE_S, wait_until, wait_until_async

VOLUME_BYTES = 16 << 20
UUID = "0123456789abcdef"


def has_ended(pid: int) -> bool:
    return read_activity(pid).states in ("", "Z", "X")


class ServerProcess(ManagedProcess):
    """A storage server. Its workers die with it, but can serve requests until the kernel has delivered that signal."""

    def workers(self) -> list[int]:
        """Return the PIDs of the server's workers, oldest first."""
        workers = []
        for child in psutil.Process(self.pid).children():
            with suppress(psutil.NoSuchProcess):
                if child.name() == "plasma-template":
                    workers += child.children()
        return [each.pid for each in sorted(workers, key=psutil.Process.create_time)]

    def kill(self) -> None:
        """Kill the main process, and wait until its workers have ended too."""
        workers = self.workers() if self.running else []
        super().kill()
        wait_until(lambda: all(map(has_ended, workers)), "the workers of the killed server have ended")


class Pool:
    """A server process, and the store as the controller uses it."""

    def __init__(self, client: Client, directory: Path) -> None:
        self.client = client
        self.cli = Cli("--endpoints", client.endpoints[0], "--timeout", "60s")
        self.directory = directory
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.process = self.server()

    def second(self, advertise: str = "") -> "Pool":
        """Another server of the same pool, with its own directory and address."""
        directory = self.directory / "second"
        directory.mkdir(exist_ok=True)
        pool = Pool(self.client, directory)
        if advertise:
            pool.process = pool.server("--advertise", advertise)
        return pool

    def server_name(self) -> str:
        """Return the name under which the server is registered."""
        return (self.directory / "pool" / "server").read_text().strip()

    async def copies(self, name: str, suits: Callable[[Copies], object]) -> Copies:
        """Wait until the disk's replica record meets the condition, and return it."""
        seen: list[Copies] = []

        async def look() -> Copies | None:
            found = (await self.client.get(COPIES + disk_name(name, UUID))).first
            seen[:] = [] if found is None else [decode_record(found.value, Copies)]
            return seen[0] if seen and suits(seen[0]) else None

        return await wait_until_async(look, explain=lambda: f"{self.log()}\nlast seen: {seen}")

    def server(self, *more: str) -> ServerProcess:
        argv = [*PLASMA, "pool", "serve", "--endpoints", self.client.endpoints[0]]
        argv += ["--data-dir", str(self.directory / "pool"), "--listen", self.address, *more]
        env = {"PLASMA_POOL_SERVE_WORKERS": "2", **os.environ}  # Earlier releases would refuse the flag.
        return ServerProcess("pool", argv, log_path=self.directory / "pool.log", env=env)

    def workers(self) -> list[int]:
        return self.process.workers()

    def log(self) -> str:
        return (self.directory / "pool.log").read_text()

    async def tolerate_stalls(self) -> None:
        """Let a server keep its roles if a stall ends its lease. A server that has exited is replaced as usual."""
        await self.client.put(LEASE_KEY, '{"lease_s": 15}')

    async def use_default_timers(self) -> None:
        """Undo `tolerate_stalls`, which also delays the reaction to a silent server and a rebuild on a new server."""
        await self.client.delete(LEASE_KEY)

    async def spec(self, name: str, **fields: object) -> None:
        spec = VmSpec(**{"name": name, "uuid": UUID, "image": "ticker", **fields})  # type: ignore[arg-type]
        await self.client.put(VMS + name, encode_record(spec))

    async def owner(self, name: str, generation: int, host: str = "h1", phase: Phase = Phase.FENCING) -> None:
        owner = Owner(uuid=UUID, generation=generation, phase=phase, host=host)
        await self.client.put(OWNERS + name, encode_record(owner))

    async def export(self, name: str, suits: Callable[[Export], object]) -> Export:
        """Wait until the VM's export record meets the condition, and return it."""

        async def look() -> Export | None:
            found = (await self.client.get(EXPORTS + name)).first
            export = None if found is None else decode_record(found.value, Export)
            return export if export is not None and suits(export) else None

        return await wait_until_async(look, explain=lambda: f"{self.log()}\nno such record")

    async def proof(self, name: str, generation: int) -> Export:
        return await self.export(name, lambda export: export.generation == generation)

    def disk(self, name: str) -> Path:
        return self.directory / "pool" / "disks" / f"{name}-{UUID[:8]}.raw"

    async def wait_for_checkpoint(self, name: str) -> None:
        """Wait for a new secondary's first checkpoint, which it may still be recording when it counts as in sync."""

        def has_checkpoint() -> bool:
            with self.disk(name).with_suffix(".changes").open("rb") as log:
                header = read_record(log.fileno(), 0, change_log._HEADER_BYTES, change_log._Header)
            return bool(header and header.checkpoints)

        await wait_until_async(has_checkpoint, explain=self.log)


@asynccontextmanager
async def serving(store: str, directory: Path) -> AsyncIterator[Pool]:
    """Empty the store, and yield a running storage server."""
    async with Client([store], timeout=DEADLINE_S) as client:
        await client.delete("/", prefix=True)
        pool = Pool(client, directory)
        pool.process.start()
        try:
            yield pool
        finally:
            pool.process.stop()


class Wire:
    """A TCP proxy from ``address`` to ``target``."""

    def __init__(self) -> None:
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.target = ""
        self._passing: set[asyncio.Task[None]] = set()
        self._writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, *self.address.split(":"))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for task in self._passing:
            task.cancel()
        await asyncio.gather(*self._passing, return_exceptions=True)
        self.reset()

    def reset(self) -> None:
        """End all connections, as a firewall does that has lost its state."""
        for writer in self._writers:
            writer.transport.abort()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        self._passing.add(asyncio.current_task())
        try:
            far_reader, far_writer = await asyncio.open_connection(*self.target.split(":"))
        except OSError:
            writer.close()
            return
        self._writers.append(far_writer)
        for one, other in ((reader, far_writer), (far_reader, writer)):
            task = asyncio.create_task(self._pass_on(one, other))
            self._passing.add(task)
            task.add_done_callback(self._passing.discard)

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        except ConnectionError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def two_servers(
    store: str, directory: Path, wire: Wire | None = None, **spec: object
) -> AsyncIterator[tuple[Pool, Pool]]:
    """Yield the primary and the secondary of the VM ``web``, in sync. They replicate through ``wire``, if given."""
    async with serving(store, directory) as first:
        await first.tolerate_stalls()
        await first.spec("web", **spec)
        await first.owner("web", 1)
        await first.proof("web", 1)
        second = first.second("" if wire is None else wire.address)
        if wire is not None:
            wire.target = second.address
        second.process.start()
        try:
            await first.copies("web", lambda copies: copies.in_sync)
            await second.wait_for_checkpoint("web")
            yield first, second
        finally:
            second.process.stop()
            print(first.log(), second.log(), sep="\n---\n")  # shown when the test fails


@asynccontextmanager
async def replicated(store, directory, size_bytes=VOLUME_BYTES):
    """Like `two_servers`, but the VM has a second volume, and both servers are ready to serve snapshots."""
    volumes = (Volume(name="data", size_bytes=size_bytes),)
    async with two_servers(store, directory, disk_bytes=size_bytes, volumes=volumes) as (first, second):

        async def both_registered():
            return (await first.client.get(IMAGE_SERVERS, prefix=True)).count == 2

        await wait_until_async(both_registered, explain=second.log)
        yield first, second


@asynccontextmanager
async def guest(pool, vm="web", generation=1):
    """Yield connections to the root and the data volume of a VM."""
    export = await pool.export(vm, lambda export: export.generation == generation and export.name)
    async with NbdClient(export.address, export.name) as root, NbdClient(export.address, f"{export.name}.data") as data:
        yield root, data


def stored(images: Path, file: str) -> Path:
    """Return where to write a stored image that has no checksums, for tests that run no server."""
    (folder := images / STORED / f"{file}.0.v1").mkdir(parents=True, exist_ok=True)
    return folder / file
