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
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import Copies, Export, disk_name

UUID: Final = "0123456789abcdef"
_WITHIN_S: Final = 120.0
_CEPH_CONFIG: Final = """[global]
fsid = {fsid}
mon host = v2:{host}:{port}
public addr = {host}
cluster addr = {host}
ms bind msgr1 = false
ms mon client mode = {mode}
ms client mode = {mode}
ms cluster mode = {mode}
ms service mode = {mode}
auth cluster required = {auth}
auth service required = {auth}
auth client required = {auth}
keyring = {here}/keyring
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
bluestore block size = 8589934592
osd pool default size = {replicas}
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
[osd]
admin socket = {here}/osd$id.asok
[mon]
public addr = v2:{host}:{port}
"""


class Pool:
    """A one-member store and ``count`` storage servers with their defaults, apart from ``flags``.

    With ``pki``, all use its certificate ``n1``. With ``one_primary``, the first server is on the host of all VMs.
    ``python`` runs the store and the servers, and may belong to another checkout.
    """

    def __init__(
        self,
        directory: Path,
        count: int,
        *flags: str,
        pki: Path | None = None,
        one_primary: bool = False,
        python: str = sys.executable,
    ) -> None:
        client, peer, *ports = (f"{HOST}:{port}" for port in free_ports(2 + count, HOST))
        self.endpoint = client
        plasma = [python, "-m", "plasmacloud"]
        store = ["chainfire", "serve", "--name", "n1", "--data-dir", str(directory / "store")]
        store += ["--initial-cluster", f"n1={peer}", "--listen-client", client, "--listen-peer", peer]
        self._tls = None if pki is None else ClientTls(TlsFiles.of(pki, "n1"))
        if pki is not None:
            store += ["--tls", str(pki)]
            flags += ("--cacert", str(pki / "ca.crt"), "--cert", str(pki / "n1.crt"), "--key", str(pki / "n1.key"))
        hosts = {port: ["--host", f"bench{number or ''}"] if one_primary else [] for number, port in enumerate(ports)}
        self.store = ManagedProcess("store", [*plasma, *store], log_path=directory / "store.log")
        serve = [*plasma, "pool", "serve", "--endpoints", client, "--replicas", str(count), *flags]
        self.logs = {port: directory / f"pool{number}.log" for number, port in enumerate(ports)}
        self.servers = {
            port: ManagedProcess(
                "pool",
                [*serve, *hosts[port], "--listen", port, "--data-dir", str(log.with_suffix(""))],
                log_path=log,
            )
            for port, log in self.logs.items()
        }

    def add_drives(self) -> None:
        """Give each server a drive of the class ``second``, and its data directory the class ``first``."""
        for server in self.servers.values():
            (drive := server.log_path.with_suffix(".drive").absolute()).mkdir()
            server.argv += ["--drive", f"first:{drive.with_suffix('')}", "--drive", f"second:{drive}"]

    @contextlib.contextmanager
    def running(self) -> Iterator["Pool"]:
        with contextlib.ExitStack() as stack:
            for process in (self.store, *self.servers.values()):
                process.start()
                stack.callback(process.stop)
            yield self

    def wait_for_servers(self) -> None:
        async def have_registered(client: Client) -> bool:
            return len(await client.get(records.SERVERS, prefix=True)) == len(self.servers)

        self._until(have_registered)

    def create(self, name: str, size_bytes: int, drive_class: str = "") -> Export:
        """Create a blank disk as the controller would, and return its export once all replicas are in sync."""
        spec = VmSpec(name=name, uuid=UUID, image=BLANK, disk_bytes=size_bytes, disk_class=drive_class)
        owner = Owner(uuid=UUID, generation=1, phase=Phase.RUNNING, host="bench")

        async def put(client: Client) -> bool:
            await client.put(records.VMS + name, encode_record(spec))
            await client.put(records.OWNERS + name, encode_record(owner))
            return True

        self._until(put)
        return self.wait(name, lambda copies: len(copies.complete) == len(self.servers))

    def wait(self, name: str, condition: Callable[[Copies], bool], within_s: float = _WITHIN_S) -> Export:
        """Wait for a state of a disk's replicas, and return its export."""
        exports: list[Export] = []

        async def look(client: Client) -> bool:
            copies = (await client.get(records.COPIES + disk_name(name, UUID))).first
            export = (await client.get(records.EXPORTS + name)).first
            exports[:] = [] if export is None else [decode_record(export.value, Export)]
            return bool(copies and exports and exports[0].name and condition(decode_record(copies.value, Copies)))

        self._until(look, within_s)
        return exports[0]

    def _until(self, attempt: Callable[[Client], Coroutine[None, None, bool]], within_s: float = _WITHIN_S) -> None:
        async def repeat() -> None:
            deadline = time.monotonic() + within_s
            async with Client([self.endpoint], tls=self._tls) as client:
                while time.monotonic() < deadline:
                    with contextlib.suppress(ClientError):
                        if await attempt(client):
                            return
                    await asyncio.sleep(0.05)
            raise BenchError("the pool did not get ready", hint=tail(next(iter(self.logs.values()))))

        asyncio.run(repeat())


class CephCluster:
    """A monitor and one BlueStore OSD per replica, with the pool ``rbd``."""

    def __init__(self, directory: Path, replicas: int, *, encrypted: bool) -> None:
        self.config = directory / "ceph.conf"
        self.daemons: list[ManagedProcess] = []
        self._directory, self._replicas = directory, replicas
        settings = {"fsid": uuid.uuid4(), "host": HOST, "port": free_ports(1, HOST)[0], "replicas": replicas}
        settings |= {"mode": "secure", "auth": "cephx"} if encrypted else {"mode": "crc", "auth": "none"}
        self.config.write_text(_CEPH_CONFIG.format(here=directory, **settings))

    def run(self, line: str, *words: str) -> None:
        argv = [*line.split(), *words, "-c", str(self.config)]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=_WITHIN_S)
        if done.returncode:
            raise BenchError(f"`{line}` failed", hint=done.stderr[-500:])

    @contextlib.contextmanager
    def running(self) -> Iterator["CephCluster"]:
        keyring = str(self._directory / "keyring")
        capabilities = [word for service in ("mon", "osd", "mgr") for word in ("--cap", service, "allow *")]
        try:
            self.run("ceph-authtool --create-keyring", keyring)
            for name in ("mon.", "client.admin", *(f"osd.{number}" for number in range(self._replicas))):
                self.run(f"ceph-authtool --gen-key -n {name}", keyring, *capabilities)
            self.run("ceph-mon -i a --mkfs")
            self._start("ceph-mon -i a")
            for number in range(self._replicas):
                (self._directory / f"osd{number}").mkdir()
                self.run(f"ceph osd create {(osd := uuid.uuid4())}")
                self.run(f"ceph-osd -i {number} --mkfs --osd-uuid {osd}")
                self._start(f"ceph-osd -i {number}")
            self.run("ceph osd pool create rbd 16")
            yield self
        finally:
            for daemon in self.daemons:
                daemon.kill()

    def _start(self, line: str) -> None:
        argv = [*line.split(), "-f", "-c", str(self.config)]
        self.daemons.append(ManagedProcess(line, argv, log_path=self._directory / "log"))
        self.daemons[-1].start()
