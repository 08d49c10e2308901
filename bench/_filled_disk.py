"""A disk full of incompressible data on real storage servers, with a plain copy. The bench plays its guest and host."""

import asyncio
import contextlib
import filecmp
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from bench._disk_servers import Pool
from bench.harness import BenchError
from plasmacloud.backup.encryption import make_key
from plasmacloud.backup.plasma_command import PLASMA
from plasmacloud.base.address import parse_address
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import COPIES, OWNERS, Owner, Phase, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.snapshots.operations import read_spec
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.shared.nbd import wire

VM: Final = "disk"
MIB: Final = 1 << 20
PAGE_BYTES: Final = 4096
_WITHIN_S: Final = 3600

T = TypeVar("T")


class Cost(NamedTuple):
    """What a command and its children took."""

    seconds: float
    cpu_s: float
    peak_mib: float


def measure(*argv: object) -> Cost:
    """Run a command, and include the time until its writes are durable."""
    os.sync()
    began_s = time.monotonic()
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            ["timeout", "--foreground", *map(str, (_WITHIN_S, *argv))], stdout=output, stderr=output
        )
        _, process.returncode, usage = os.wait4(process.pid, 0)
        if process.returncode:
            output.seek(0)
            raise BenchError(f"{' '.join(map(str, argv))} failed", hint=output.read().decode()[-2000:])
    os.sync()
    return Cost(time.monotonic() - began_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)


class FilledDisk:
    """A disk whose first ``size_bytes`` hold data."""

    def __init__(
        self, directory: Path, pool: Pool, size_bytes: int, virtual_bytes: int = 0, drive_class: str = ""
    ) -> None:
        self.virtual_bytes = max(size_bytes, virtual_bytes)
        self.directory, self.pool, self.size_bytes = directory, pool, size_bytes
        self.copy, self.backups, self.key = directory / "copy.raw", directory / "backups", directory / "key"
        self._export, self._random = pool.create(VM, self.virtual_bytes, drive_class), random.Random(1)
        make_key(self.key)
        self.copy.touch()
        self._write(range(0, size_bytes, MIB), MIB, copied=True)

    def change(self, pages: int, *, copied: bool = True) -> None:
        """Overwrite pages that are scattered over the whole disk and, if ``copied``, over the copy."""
        self._write(self._random.sample(range(0, self.size_bytes, PAGE_BYTES), pages), PAGE_BYTES, copied=copied)

    def _write(self, offsets: Iterable[int], length: int, *, copied: bool) -> None:
        link = Link(dial(parse_address(self._export.address), self._export.name, None), lambda _: None, strict=False)
        with self.copy.open("r+b") as file:
            for offset in offsets:
                link.ask(wire.WRITE, offset, length, data := os.urandom(length)).get()
                if copied:
                    os.pwrite(file.fileno(), data, offset)
        link.ask(wire.FLUSH).get()
        link.release()

    def with_client(self, work: Callable[[Client], Awaitable[T]]) -> T:
        async def run() -> T:
            async with Client([self.pool.endpoint], timeout=60) as client:
                return await work(client)

        return asyncio.run(run())

    def back_up(self) -> Cost:
        return self._backup_command("run", "--vms", VM, "--keep", 1)

    def restore_as(self, name: str) -> tuple[Cost, float]:
        """Restore a new VM. Also return the seconds that the pool then takes to make its disk."""
        cost, began_s = self._backup_command("restore-vm", VM, "--as", name), time.monotonic()
        self.with_client(lambda client: self._stop(client, name))
        creation_s = time.monotonic() - began_s
        self._check(name)
        return cost, creation_s

    def restore_in_place(self) -> Cost:
        """Stop the VM permanently, and restore it."""
        self.with_client(lambda client: self._stop(client, VM))
        cost = self._backup_command("restore-vm", VM, "--in-place", "--no-undo", "--yes")
        self._check(VM)
        return cost

    def _backup_command(self, verb: str, *words: object) -> Cost:
        return measure(
            *PLASMA, "backup", verb, self.backups, *words, "--key-file", self.key, "--endpoints", self.pool.endpoint
        )

    async def _stop(self, client: Client, name: str) -> None:
        async def has_disk() -> bool:
            return any(decode_record(each.value, Copies).size_bytes for each in await client.get(COPIES + spec.disk))

        spec, _ = await read_spec(client, name)
        await vms.stop(client, name)
        await client.put(
            OWNERS + name, encode_record(Owner(uuid=spec.uuid, generation=2, phase=Phase.STOPPED, host=""))
        )
        if not await wait_until(has_disk, _WITHIN_S):
            raise BenchError(f"{name} got no disk")

    def _check(self, name: str) -> None:
        if not any(
            filecmp.cmp(it, self.copy, shallow=False) for it in self.directory.glob(f"pool*/disks/{name}-*.raw")
        ):
            raise BenchError(f"the restored disk of {name} differs from the backed-up data")


@contextlib.contextmanager
def filled_disk(parent: Path | None, size_mib: int, replicas: int = 1) -> Iterator[FilledDisk]:
    with tempfile.TemporaryDirectory(dir=parent) as directory, Pool(Path(directory), replicas).running() as pool:
        yield FilledDisk(Path(directory), pool, size_mib * MIB)


@contextlib.contextmanager
def replicated_disk(parent: Path | None, size_mib: int, virtual_gib: int) -> Iterator[FilledDisk]:
    """Yield a sparse disk on two servers that have two drives each, and no rate limits."""
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        pool = Pool(Path(directory), 2, "--resync-rate", "0", "--scrub-rate", "0", "--overcommit", "100000")
        pool.add_drives()
        with pool.running():
            pool.wait_for_servers()
            yield FilledDisk(Path(directory), pool, size_mib * MIB, virtual_gib << 30, "first")
