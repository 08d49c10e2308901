"""VM restore: the traffic and memory that restoring a little data on a large sparse disk takes.

Incompressible data is spread over the whole disk, and `plasma backup restore-vm` restores it into a pool of three
servers with two replicas. Everything runs in a network namespace of its own, so the kernel's counter for the loopback
interface is the complete traffic, including the store's and all headers. It is read once both replicas are in sync.
The benchmark plays the controller and the host, and fails unless each replica has exactly the backed-up data.
"""

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from bench._disk_servers import Pool
from bench.harness import BenchError, tail
from bench.resync import peak_mib
from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.plasma_command import PLASMA
from plasmacloud.backup.services.vms import SavedVm
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec, decode_record, encode_record
from plasmacloud.vmc.model.snapshots import SNAPSHOTS
from plasmacloud.vmc.model.storage_records import Copies

_SERVERS: Final = 3
_REPLICAS: Final = 2
_WITHIN_S: Final = 900.0
_SPEC: Final = VmSpec(name="big", uuid="0123456789abcdef", image="", replicas=_REPLICAS)
_MODES: Final = {"started": ["--start"], "stopped": [], "in-place": ["--in-place", "--no-undo", "--yes"]}


class SparseVm:
    """A backup source that generates its disk."""

    kind, below = "vm", f"vms/{_SPEC.name}"

    def __init__(self, size_bytes: int, data_bytes: int) -> None:
        self.size_bytes, count = size_bytes, data_bytes // CHUNK_BYTES
        self.offsets = [index * (size_bytes // data_bytes) * CHUNK_BYTES for index in range(count)]
        self._noise = os.urandom(CHUNK_BYTES - 8)

    def block(self, offset: int) -> bytes:
        return offset.to_bytes(8) + self._noise

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        extents = [extent for offset in self.offsets for extent in await writer.add(offset, self.block(offset))]
        manifest = Manifest(source=self.below, settings=msgspec.json.encode(SavedVm(_SPEC, None)))
        return await writer.finish(manifest, {"": StoredFile(self.size_bytes, extents)})

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: the restore is the test."""

    def equals(self, replica: Path) -> bool:
        with replica.open("rb") as file:
            has_data = all(os.pread(file.fileno(), CHUNK_BYTES, at) == self.block(at) for at in self.offsets)
        return has_data and replica.stat().st_size == self.size_bytes


def sent_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[8])


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    if not await wait_until(condition, _WITHIN_S):
        raise BenchError(f"timed out waiting for {condition.__name__}")


async def restore(pool: Pool, vm: SparseVm, backups: Path, mode: str) -> str:
    """Restore the VM, and return a description of the cost."""
    command_mib = 0.0

    async def count(prefix: str) -> int:
        return (await client.get(prefix, prefix=True, count_only=True)).count

    async def set_owner(generation: int, phase: Phase, host: str) -> None:
        owner = Owner(uuid=_SPEC.uuid, generation=generation, phase=phase, host=host)
        await client.put(records.OWNERS + _SPEC.name, encode_record(owner))

    async def servers_online() -> bool:
        with contextlib.suppress(ClientError):  # The store may still be starting.
            return await count(records.IMAGE_SERVERS) == await count(records.SERVERS) == _SERVERS
        return False

    async def command_finished() -> bool:
        nonlocal command_mib
        with contextlib.suppress(OSError):
            command_mib = max(command_mib, peak_mib(command.pid))
        if mode == "started" and await count(records.VMS) > await count(records.OWNERS):
            await set_owner(1, Phase.RUNNING, "bench")
        return command.returncode is not None

    async def replicas_in_sync() -> bool:
        disks = [decode_record(each.value, Copies) for each in await client.get(records.COPIES, prefix=True)]
        return any(len(each.complete) == _REPLICAS for each in disks) and not await count(SNAPSHOTS)

    async with Client([pool.endpoint], timeout=60) as client:
        await until(servers_online)
        if not await (place := FolderDestination(backups / vm.below)).backups():
            await take_backup(client, place, vm, machine="bench", key=None, trial=True, keep=1)
        if mode == "in-place":
            blank = msgspec.structs.replace(_SPEC, disk_bytes=vm.size_bytes, running=False)
            await client.put(records.VMS + blank.name, encode_record(blank))
            await set_owner(1, Phase.RUNNING, "bench")
            await until(replicas_in_sync)
            await set_owner(2, Phase.STOPPED, "")
        before_bytes, began_s = sent_bytes(), time.monotonic()
        arguments = ["backup", "restore-vm", str(backups), _SPEC.name, "--endpoints", pool.endpoint, *_MODES[mode]]
        command = await asyncio.create_subprocess_exec(*PLASMA, *arguments, stdout=subprocess.DEVNULL)
        try:
            await until(command_finished)
        finally:
            if command.returncode is None:
                command.kill()
        if command.returncode:
            raise BenchError("the restore failed")
        if mode == "stopped":
            await set_owner(1, Phase.STOPPED, "")
        await until(replicas_in_sync)
    replica_gib = (sent_bytes() - before_bytes) / _REPLICAS / 2**30
    server_mib = max(peak_mib(server.pid) for server in pool.servers.values())
    return (
        f"sent {replica_gib:.3f} GiB per replica in {time.monotonic() - began_s:.0f} s; "
        f"peak memory {command_mib:.0f} MiB for the command and {server_mib:.0f} MiB for a server"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=1024, metavar="GIB", help="the size of the disk")
    parser.add_argument("--data", type=int, default=1024, metavar="MIB", help="the data on the disk")
    parser.add_argument("--modes", nargs="+", choices=_MODES, default=[*_MODES])
    parser.add_argument("--directory", type=Path, help="where to put the data; it needs five times its size")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not CHUNK_BYTES <= arguments.data << 20 <= arguments.size << 30:
        parser.error("--data must be at least 4 MiB, and fit on the disk")
    if not arguments.isolated:
        isolate = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        if subprocess.call([*isolate, sys.executable, "-m", "bench", "restore", "--isolated", *sys.argv[1:]]):
            raise BenchError("the restore benchmark failed")
        return
    vm = SparseVm(arguments.size << 30, arguments.data << 20)
    with tempfile.TemporaryDirectory(dir=arguments.directory) as backups:
        for mode in arguments.modes:
            with tempfile.TemporaryDirectory(dir=arguments.directory) as directory:
                with Pool(Path(directory), _SERVERS, "--resync-rate", "0", "--overcommit", "1000").running() as pool:
                    cost = asyncio.run(restore(pool, vm, Path(backups), mode))
                    equal = {path.parts[-3]: vm.equals(path) for path in Path(directory).glob("*/disks/*.raw")}
                if [*equal.values()] != [True] * _REPLICAS:
                    logs = "\n".join(tail(log, 20) for log in pool.logs.values())
                    raise BenchError(f"expected {_REPLICAS} replicas that equal the backup, but got {equal}", hint=logs)
                print(f"{mode:>8}: {cost}", flush=True)
