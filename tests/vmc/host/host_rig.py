"""What the tests of a host share: a store, a pool's server, hosts, and a hand that writes what the controller would."""

import asyncio
import functools
import json
import sys
import tempfile
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import pytest
from etcd_process import ChainFire, Etcd, Store
from qemu.qmp import ConnectError, QMPClient

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient
from plasmacloud.guests import ticker
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.qemu.accelerator import find_accelerator
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Export, Owner, Phase, Report, VmSpec
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu
from polling import attempts

__all__ = ["ChainFire", "Etcd", "Store"]

T = TypeVar("T")
DEADLINE_S = 30.0


def qemu_or_skip() -> Qemu:
    """QEMU with its storage daemon; skips the test where there is none."""
    try:
        qemu = find_qemu()
    except ConfigError as error:
        pytest.skip(f"{error}")
    if qemu.storage is None:
        pytest.skip(f"{qemu} has no qemu-storage-daemon")
    return qemu


def eventually(what: str, look: Callable[[], T | None], timeout_s: float = DEADLINE_S) -> T:
    """The first answer that is something. Fails the test when there is none in time."""
    for _ in attempts(timeout_s, 0.02):
        if found := look():
            return found
    pytest.fail(f"not within {timeout_s:g} s: {what}")


@functools.cache
def accelerator_proof(qemu_path: Path) -> bytes:
    """What a host remembers once it has found its accelerator."""
    with tempfile.TemporaryDirectory() as directory:
        remembered = Path(directory, "accelerator.json")
        find_accelerator(find_qemu(), remembered)
        return remembered.read_bytes()


def ask_monitor(path: str, command: str, **arguments: object) -> Any:
    """One QMP command."""

    async def talk() -> Any:
        monitor = QMPClient("test")
        await monitor.connect(path)
        try:
            return await monitor.execute(command, arguments)
        finally:
            await monitor.disconnect()

    return asyncio.run(talk())


class Pool:
    """A qemu-storage-daemon with one disk, exported under a name for each generation."""

    def __init__(self, directory: Path, qemu: Qemu, faults: tuple[dict[str, object], ...] = ()) -> None:
        """``faults``: as QEMU's ``blkdebug`` takes them."""
        assert qemu.storage is not None
        self.disk = directory / "disk.raw"
        self.disk.write_bytes(ticker.IMAGE.ljust(1 << 20, b"\0"))
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"
        self._exports: set[str] = set()
        self._monitor = str(directory / "pool.qmp")
        injected = {"inject-error": list(faults)} if faults else {}
        self.process = ManagedProcess(
            "pool",
            [
                str(qemu.storage),
                *("--chardev", f"socket,id=qmp,path={self._monitor},server=on,wait=off", "--monitor", "chardev=qmp"),
                *("--blockdev", f"file,node-name=file,filename={self.disk}"),
                *("--blockdev", json.dumps({"driver": "blkdebug", "node-name": "faults", "image": "file"} | injected)),
                *("--blockdev", "raw,node-name=disk,file=faults"),
                *("--nbd-server", f"addr.type=inet,addr.host=127.0.0.1,addr.port={port}"),
            ],
            log_path=directory / "pool.log",
            env=qemu.full_environment(),
        )

    def start(self) -> None:
        """With the exports that it had."""
        self.process.start()
        eventually("the pool answers", lambda: self._say("query-block-exports") is not None)
        for name in tuple(self._exports):
            self.open(name)

    def open(self, name: str) -> None:
        """Export the disk under this name."""
        self._exports.add(name)
        self._say("block-export-add", type="nbd", id=name, name=name, writable=True, **{"node-name": "disk"})

    def close(self, name: str) -> None:
        """Cut off whoever uses this name."""
        self._exports.remove(name)
        self._say("block-export-del", id=name, mode="hard")
        eventually("the export is closed", lambda: name not in json.dumps(self._say("query-block-exports")))

    def counter(self) -> int:
        """The newest tick that is on the disk."""
        state = ticker.read_disk(self.disk).state
        return 0 if state is None else state.counter

    def _say(self, command: str, **arguments: object) -> Any:
        try:
            return ask_monitor(self._monitor, command, **arguments)
        except Exception as error:
            if self.process.running and "ConnectError" in type(error).__name__:
                return None
            raise


class Host:
    """`plasma host run`, and its VMs in the store."""

    def __init__(self, directory: Path, store: Store, name: str = "h1", lease: str = "2s") -> None:
        (port,) = free_ports(1)
        self.name = name
        self.data_dir = directory / name
        self.log = directory / f"{name}.log"
        self.console = f"127.0.0.1:{port}"
        argv = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(store.endpoints), "host", "run"]
        argv += ["--name", name, "--data-dir", str(self.data_dir), "--listen", self.console, "--lease", lease]
        self.process = ManagedProcess(name, argv, log_path=self.log)

    def again(self) -> ManagedProcess:
        """The same command once more."""
        return ManagedProcess("second", self.process.argv, log_path=self.log.with_suffix(".second"))


class World:
    """One host, one pool, one VM, and the records that a controller would write."""

    vm = "clock"

    def __init__(self, directory: Path, store: Store, client: SyncClient, qemu: Qemu) -> None:
        self.store = store
        self.client = client
        self.qemu = qemu
        self.pool = Pool(directory, qemu)
        self.host = Host(directory, store, lease="2s" if len(store.members) == 1 else "5s")
        self.uuid = str(uuid.uuid4())
        self.generation = 0
        self._written: dict[str, bytes] = {}

    def start(self) -> None:
        """Pool and host. What was found out about the accelerator by the first one holds for the others."""
        self.host.data_dir.mkdir(mode=0o700)
        (self.host.data_dir / "accelerator.json").write_bytes(accelerator_proof(self.qemu.system))
        self.client.put(f"{records.CONTROLLER_ELECTION}/0", "the test")  # created first, so it leads for ever
        self.pool.start()
        self.host.process.start()
        eventually("the host has registered", lambda: self.incarnation() or not self.host.process.running)
        assert self.host.process.running, "the host does not start"

    def incarnation(self) -> str:
        """Of the host's keeper; empty: there is none."""
        found = self.read(records.HOSTS + self.host.name, records.HostRecord)
        alive = self.read(records.ALIVE + self.host.name, records.HostLease)
        return found.incarnation if found and alive and found.incarnation == alive.incarnation else ""

    def read(self, key: str, kind: type[records.Record]) -> records.Record | None:
        """A record, if it is there."""
        kvs = self.client.get(key).kvs
        return records.decode_record(kvs[0].value, kind) if kvs else None

    def launch(self, *, open_export: bool = True, **wishes: Any) -> None:
        """Write what a controller and a pool would: a new generation, on this host. ``wishes``: for its `VmSpec`."""
        self.generation += 1
        export = self.export_name()
        if open_export:
            self.pool.open(export)
        spec = VmSpec(name=self.vm, uuid=self.uuid, image="ticker", memory_mib=16, **wishes)
        opened = Export(uuid=self.uuid, generation=self.generation, name=export, address=self.pool.address)
        self.client.put(records.VMS + self.vm, records.encode_record(spec))
        self.client.put(records.EXPORTS + self.vm, records.encode_record(opened))
        self.set_phase(Phase.STARTING)

    def change_spec(self, **changes: object) -> None:
        """What its user wants of it now."""
        spec = self.read(records.VMS + self.vm, VmSpec)
        assert spec is not None
        self.client.put(records.VMS + self.vm, records.encode_record(msgspec.structs.replace(spec, **changes)))

    def export_name(self) -> str:
        """Of this generation."""
        return records.export_name(self.vm, self.uuid, self.generation)

    def set_phase(self, phase: Phase, host: str | None = None) -> None:
        """The controller's word on the VM."""
        owner = Owner(
            uuid=self.uuid,
            generation=self.generation,
            phase=phase,
            host=self.host.name if host is None else host,
            incarnation=self.incarnation() if host is None else "another",
        )
        self.client.put(records.OWNERS + self.vm, records.encode_record(owner))

    def report(self) -> Report | None:
        """What the host says."""
        return self.read(records.REPORTS + self.vm, Report)

    def wait_until(self, state: records.RunState) -> Report:
        """The host's report, once it says so about this generation."""

        def look() -> Report | None:
            report = self.report()
            return report if report and (report.generation, report.state) == (self.generation, state) else None

        return eventually(f"the host reports {state}", look)

    def wait_for_ticks(self, count: int = 3) -> None:
        """Until the guest has written so many more."""
        before = self.pool.counter()
        eventually("the guest ticks", lambda: self.pool.counter() >= before + count)

    def status(self) -> str:
        """What QEMU itself says."""
        return str(self.ask_qemu("query-status")["status"])

    def ask_qemu(self, command: str, **arguments: object) -> Any:
        """On the monitor for operators."""
        monitor = self.host.data_dir / "vms" / f"{run_stem(self.vm, self.uuid, self.generation)}.qmp"
        return ask_monitor(str(monitor), command, **arguments)

    def wait_for_events(self, name: str, count: int) -> None:
        """Until QEMU has said so often that this has happened."""
        monitor = self.host.data_dir / "vms" / f"{run_stem(self.vm, self.uuid, self.generation)}.qmp"

        async def listen() -> None:
            for attempts_left in (2, 1, 0):
                client = QMPClient("test")
                try:
                    await client.connect(str(monitor))
                    break
                except ConnectError:  # the library takes an event during the negotiation for a wrong reply
                    if not attempts_left:
                        raise
            try:
                with client.listener(name) as events:
                    async with asyncio.timeout(DEADLINE_S):
                        for _ in range(count):
                            await events.get()
            finally:
                await client.disconnect()

        asyncio.run(listen())

    def agent_pid(self) -> int:
        """0: there is none now."""
        children = Path(f"/proc/{self.host.process.pid}/task/{self.host.process.pid}/children").read_text().split()
        for child in children:
            try:
                if b"\0agent\0" in Path(f"/proc/{child}/cmdline").read_bytes():
                    return int(child)
            except OSError:
                continue
        return 0

    def stop(self) -> None:
        """All processes."""
        self.host.process.kill()
        self.pool.process.kill()
