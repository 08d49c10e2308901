"""The storage that the disk benches compare: a pool of real storage servers, and a small Ceph cluster."""

import asyncio
import contextlib
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Final

from bench.harness import HOST, BenchError, tail
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Copies, Export, Owner, Phase, VmSpec, decode_record, encode_record

_UUID: Final = "0123456789abcdef"
_WITHIN_S: Final = 120.0
_CEPH_CONFIG: Final = """[global]
fsid = {fsid}
mon host = v2:{host}:{port}
public addr = {host}
cluster addr = {host}
ms bind msgr1 = false
ms mon client mode = crc
auth cluster required = none
auth service required = none
auth client required = none
run dir = {here}
crash dir = {here}
admin socket =
log file =
mon cluster log file = {here}/cluster.log
mon data = {here}/mon
mon data avail crit = 0
mon allow pool size one = true
osd data = {here}/osd$id
osd objectstore = bluestore
bluestore block create = true
bluestore block size = 4294967296
osd pool default size = {replicas}
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
[mon]
public addr = v2:{host}:{port}
"""


class Pool:
    """A one-member store and ``count`` storage servers with their defaults, apart from ``flags``."""

    def __init__(self, directory: Path, count: int, *flags: str) -> None:
        client, peer, *ports = (f"{HOST}:{port}" for port in free_ports(2 + count, HOST))
        self.endpoint = client
        plasma = [sys.executable, "-m", "plasmacloud"]
        store = ["chainfire", "serve", "--name", "n1", "--data-dir", str(directory / "store")]
        store += ["--initial-cluster", f"n1={peer}", "--listen-client", client, "--listen-peer", peer]
        self._store = ManagedProcess("store", [*plasma, *store], log_path=directory / "store.log")
        serve = [*plasma, "pool", "serve", "--endpoints", client, "--replicas", str(count), *flags]
        self.logs = {port: directory / f"pool{number}.log" for number, port in enumerate(ports)}
        self.servers = {
            port: ManagedProcess(
                "pool",
                [*serve, "--listen", port, "--data-dir", str(log.with_suffix(""))],
                log_path=log,
            )
            for port, log in self.logs.items()
        }

    @contextlib.contextmanager
    def running(self) -> Iterator["Pool"]:
        with contextlib.ExitStack() as stack:
            for process in (self._store, *self.servers.values()):
                process.start()
                stack.callback(process.stop)
            yield self

    def create(self, name: str, size_bytes: int) -> Export:
        """Create a blank disk as the controller would, and return its export once all replicas are in sync."""
        spec = VmSpec(name=name, uuid=_UUID, image="", disk_bytes=size_bytes)
        owner = Owner(uuid=_UUID, generation=1, phase=Phase.RUNNING, host="bench")

        async def put(client: Client) -> bool:
            await client.put(records.VMS + name, encode_record(spec))
            await client.put(records.OWNERS + name, encode_record(owner))
            return True

        self._until(put)
        return self.wait(name, lambda copies: len(copies.complete) == len(self.servers))

    def wait(self, name: str, condition: Callable[[Copies], bool]) -> Export:
        """Wait for a state of a disk's replicas, and return its export."""
        exports: list[Export] = []

        async def look(client: Client) -> bool:
            copies = (await client.get(records.COPIES + records.disk_name(name, _UUID))).first
            export = (await client.get(records.EXPORTS + name)).first
            exports[:] = [] if export is None else [decode_record(export.value, Export)]
            return bool(copies and exports and exports[0].name and condition(decode_record(copies.value, Copies)))

        self._until(look)
        return exports[0]

    def _until(self, attempt: Callable[[Client], Coroutine[None, None, bool]]) -> None:
        async def repeat() -> None:
            deadline = time.monotonic() + _WITHIN_S
            async with Client([self.endpoint]) as client:
                while time.monotonic() < deadline:
                    with contextlib.suppress(ClientError):
                        if await attempt(client):
                            return
                    await asyncio.sleep(0.05)
            raise BenchError("the pool did not get ready", hint=tail(next(iter(self.logs.values()))))

        asyncio.run(repeat())


@contextlib.contextmanager
def ceph_image(directory: Path, replicas: int, size_bytes: int) -> Iterator[tuple[str, list[int]]]:
    """Run a monitor and one BlueStore OSD per replica. Yield QEMU's name for an RBD image, and the daemons' PIDs."""
    directory.mkdir()
    config, daemons = directory / "ceph.conf", []
    settings = {"fsid": uuid.uuid4(), "host": HOST, "port": free_ports(1, HOST)[0], "replicas": replicas}
    config.write_text(_CEPH_CONFIG.format(here=directory, **settings))

    def run(line: str) -> None:
        done = subprocess.run([*line.split(), "-c", str(config)], capture_output=True, text=True, timeout=_WITHIN_S)
        if done.returncode:
            raise BenchError(f"`{line}` failed", hint=done.stderr[-500:])

    def start(line: str) -> None:
        daemons.append(ManagedProcess(line, [*line.split(), "-f", "-c", str(config)], log_path=directory / "log"))
        daemons[-1].start()

    try:
        run("ceph-mon -i a --mkfs")
        start("ceph-mon -i a")
        for number in range(replicas):
            (directory / f"osd{number}").mkdir()
            run(f"ceph osd create {(osd := uuid.uuid4())}")
            run(f"ceph-osd -i {number} --mkfs --osd-uuid {osd}")
            start(f"ceph-osd -i {number}")
        run("ceph osd pool create rbd 16")
        run(f"rbd create disk --size {size_bytes >> 20}")
        yield f"rbd:rbd/disk:conf={config}", [daemon.pid for daemon in daemons]
    finally:
        for daemon in daemons:
            daemon.kill()
