"""Real hosts and storage servers for tests, with a real controller (`HostCluster`) or a scripted one (`World`)."""

import asyncio
import contextlib
import functools
import json
import os
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from qemu.qmp import ConnectError, QMPClient

from plasmacloud.base import failure_timeouts
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient
from plasmacloud.guests import ticker
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.qemu.accelerator import find_accelerator
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Owner, Phase, Report, VmSpec
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu
from support.cli import PLASMA, Cli
from support.store import Store
from support.wait import DEADLINE_S, wait_until

LONG_LEASE = "30s"
SHORT_LEASE = pytest.mark.parametrize("lease", ["3s"])
"""The marker for tests in which the lease of the fixture `world` expires."""
MEDIUM_LEASE = pytest.mark.parametrize("lease", ["8s"])
"""The marker for tests in which a process must react within a fraction of the lease, as QEMU must to a pause."""


@contextmanager
def running(*processes: ManagedProcess) -> Iterator[None]:
    """Start the processes, and kill them at the end of the block."""
    try:
        for process in processes:
            process.start()
        yield
    finally:
        for process in processes:
            process.kill()


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def qemu_or_skip() -> Qemu:
    """QEMU with its storage daemon; skips the test where there is none."""
    try:
        qemu = find_qemu()
    except ConfigError as error:
        pytest.skip(f"{error}")
    if qemu.storage is None:
        pytest.skip(f"{qemu} has no qemu-storage-daemon")
    return qemu


@functools.cache
def accelerator_proof(qemu_path: Path) -> bytes:
    """Return the result of a host's accelerator probe, so that only one probe runs in each test process."""
    with tempfile.TemporaryDirectory() as directory:
        remembered = Path(directory, "accelerator.json")
        find_accelerator(find_qemu(), remembered)
        return remembered.read_bytes()


async def _connect_monitor(path: str, attempts: int = 3) -> QMPClient:
    monitor = QMPClient("test")
    try:
        await monitor.connect(path)
    except ConnectError:  # The library takes an event during the negotiation for a wrong reply.
        if attempts == 1:
            raise
        return await _connect_monitor(path, attempts - 1)
    return monitor


def ask_monitor(path: str, command: str, *, within_s: float = DEADLINE_S, **arguments: object) -> Any:
    """One QMP command."""

    async def talk() -> Any:
        monitor = await _connect_monitor(path)
        try:
            return await monitor.execute(command, arguments)
        finally:
            await monitor.disconnect()

    return asyncio.run(asyncio.wait_for(talk(), within_s))


class Pool:
    """A qemu-storage-daemon with one disk, exported under a name for each generation."""

    def __init__(self, directory: Path, qemu: Qemu, faults: tuple[dict[str, object], ...] = ()) -> None:
        """``faults`` are rules for QEMU's ``blkdebug`` driver."""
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
        """Start the daemon, and reopen its earlier exports."""
        self.process.start()
        wait_until(self._answers, "the pool answers")
        for name in tuple(self._exports):
            self.open(name)

    def open(self, name: str) -> None:
        """Export the disk under this name."""
        self._exports.add(name)
        self._say("block-export-add", type="nbd", id=name, name=name, writable=True, **{"node-name": "disk"})

    def close(self, name: str) -> None:
        """Remove an export and disconnect its clients."""
        self._exports.remove(name)
        self._say("block-export-del", id=name, mode="hard")
        wait_until(lambda: name not in json.dumps(self._say("query-block-exports")), "the export is closed")

    def counter(self) -> int:
        """The newest tick that is on the disk."""
        state = ticker.read_disk(self.disk).state
        return 0 if state is None else state.counter

    def _answers(self) -> bool:
        """A client that connects while QEMU sets its monitor up may never be answered, so it connects again."""
        with contextlib.suppress(TimeoutError):
            return self._say("query-block-exports", within_s=DEADLINE_S / 12) is not None
        return False

    def _say(self, command: str, **arguments: Any) -> Any:
        try:
            return ask_monitor(self._monitor, command, **arguments)
        except Exception as error:
            if self.process.running and "ConnectError" in type(error).__name__:
                return None
            raise


class Host:
    """`plasma host run`, and its VMs in the store."""

    def __init__(self, directory: Path, store: Store, name: str = "h1", lease: str = LONG_LEASE, options=()) -> None:
        (port,) = free_ports(1)
        self.name = name
        self.data_dir = directory / name
        self.data_dir.mkdir(mode=0o700, parents=True)
        (self.data_dir / "accelerator.json").write_bytes(accelerator_proof(qemu_or_skip().system))
        self.log = directory / f"{name}.log"
        self.console = f"127.0.0.1:{port}"
        argv = [*PLASMA, "--endpoints", store.address, "host", "run"]
        argv += ["--name", name, "--data-dir", str(self.data_dir), "--listen", self.console, "--lease", lease]
        self.process = ManagedProcess(name, [*argv, *options], log_path=self.log)

    def again(self) -> ManagedProcess:
        """Return a second process with the same command line."""
        return ManagedProcess("second", self.process.argv, log_path=self.log.with_suffix(".second"))


class HostCluster:
    """Hosts and storage servers on a running store. A ``with`` block starts them and waits until they are ready."""

    def __init__(
        self,
        directory: Path,
        store: Store,
        hosts=("h1",),
        pools=("pool",),
        lease: str = LONG_LEASE,
        options=lambda _host: (),
    ) -> None:
        self.directory, self.store = directory, store
        self.hosts = {name: Host(directory, store, name, lease, options(name)) for name in hosts}
        self.pool_addresses: dict[str, str] = {}
        self.pools = {name: self.storage_server(name) for name in pools}
        self.cli = Cli("--endpoints", store.address, "--timeout", "60s")

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            stack.enter_context(running(*self.pools.values(), *(host.process for host in self.hosts.values())))
            self.wait_ready()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_) -> None:
        self._stack.close()

    def storage_server(self, name: str) -> ManagedProcess:
        """Return a storage server that has not been started. Its lease outlasts a stall of a busy machine."""
        self.pool_addresses[name] = f"127.0.0.1:{free_ports(1)[0]}"
        argv = [*PLASMA, "--endpoints", self.store.address, "pool", "serve"]
        argv += ["--data-dir", str(self.directory / name), "--listen", self.pool_addresses[name]]
        env = os.environ | {failure_timeouts.VARIABLE: "8s"}
        return ManagedProcess(name, argv, log_path=self.directory / f"{name}.log", env=env)

    def wait_ready(self) -> None:
        wait_until(lambda: self.plasma("host", "list").count(" ready ") == len(self.hosts), "the hosts are ready")
        wait_until(lambda: "ticker" in self.plasma("pool", "list"), "the pool is ready")

    def plasma(self, *arguments: object, exit_code: int = 0) -> str:
        """Run a command, check its exit code, and return its stdout and stderr."""
        result = self.cli(*arguments)
        assert result.exit_code == exit_code, (arguments, result.output, result.exception)
        return result.output

    def show(self, vm: str) -> dict[str, Any]:
        return self.cli.json("vm", "show", vm)


class World:
    """One host, one pool, one VM, and the records that a controller would write."""

    vm = "clock"

    def __init__(self, directory: Path, store: Store, client: SyncClient, qemu: Qemu, lease: str) -> None:
        self.store = store
        self.client = client
        self.qemu = qemu
        self.pool = Pool(directory, qemu)
        self.host = Host(directory, store, lease=lease)
        self.uuid = str(uuid.uuid4())
        self.generation = 0
        self._written: dict[str, bytes] = {}

    def start(self) -> None:
        self.client.put(f"{records.CONTROLLER_ELECTION}/0", "the test")  # created first, so it leads for ever
        self.pool.start()
        self.host.process.start()
        wait_until(lambda: self.incarnation() or not self.host.process.running, "the host has registered")
        assert self.host.process.running, "the host does not start"

    def incarnation(self) -> str:
        """Return the incarnation of the host's keeper, or an empty string if it holds no lease."""
        found = self.read(records.HOSTS + self.host.name, records.HostRecord)
        alive = self.read(records.ALIVE + self.host.name, records.HostLease)
        return found.incarnation if found and alive and found.incarnation == alive.incarnation else ""

    def read(self, key: str, kind: type[records.Record]) -> records.Record | None:
        """Return a record, or None if it does not exist."""
        kvs = self.client.get(key).kvs
        return records.decode_record(kvs[0].value, kind) if kvs else None

    def launch(self, *, open_export: bool = True, **wishes: Any) -> None:
        """Write the records that start a new generation on this host. ``wishes`` are fields of its `VmSpec`."""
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
        """Change fields of the VM's spec."""
        spec = self.read(records.VMS + self.vm, VmSpec)
        assert spec is not None
        self.client.put(records.VMS + self.vm, records.encode_record(msgspec.structs.replace(spec, **changes)))

    def export_name(self) -> str:
        """Return the export name of the current generation."""
        return records.export_name(self.vm, self.uuid, self.generation)

    def set_phase(self, phase: Phase, host: str | None = None) -> None:
        """Write the VM's owner record, as the controller would."""
        owner = Owner(
            uuid=self.uuid,
            generation=self.generation,
            phase=phase,
            host=self.host.name if host is None else host,
            incarnation=wait_until(self.incarnation, "the host has its lease") if host is None else "another",
        )
        self.client.put(records.OWNERS + self.vm, records.encode_record(owner))

    def report(self) -> Report | None:
        """Return the host's report about the VM."""
        return self.read(records.REPORTS + self.vm, Report)

    def wait_until(self, state: records.RunState) -> Report:
        """Wait until the host reports this state for the current generation, and return the report."""

        def look() -> Report | None:
            report = self.report()
            return report if report and (report.generation, report.state) == (self.generation, state) else None

        return wait_until(look, f"the host reports {state}")

    def wait_for_ticks(self, count: int = 3) -> None:
        """Wait until the guest has written ``count`` more ticks."""
        before = self.pool.counter()
        wait_until(lambda: self.pool.counter() >= before + count, "the guest ticks")

    def status(self) -> str:
        """Return QEMU's run state."""
        return str(self.ask_qemu("query-status")["status"])

    def ask_qemu(self, command: str, **arguments: object) -> Any:
        """Run a command on the operator's QMP monitor."""
        monitor = self.host.data_dir / "vms" / f"{run_stem(self.vm, self.uuid, self.generation)}.qmp"
        return ask_monitor(str(monitor), command, **arguments)

    def wait_for_events(self, name: str, count: int) -> None:
        """Wait until QEMU has sent an event ``count`` times."""
        monitor = self.host.data_dir / "vms" / f"{run_stem(self.vm, self.uuid, self.generation)}.qmp"

        async def listen() -> None:
            client = await _connect_monitor(str(monitor))
            try:
                with client.listener(name) as events:
                    async with asyncio.timeout(DEADLINE_S):
                        for _ in range(count):
                            await events.get()
            finally:
                await client.disconnect()

        asyncio.run(listen())

    def agent_pid(self) -> int:
        """Return the agent's PID, or 0 if no agent is running."""
        for child in children(self.host.process.pid):
            try:
                if b"\0agent\0" in Path(f"/proc/{child}/cmdline").read_bytes():
                    return child
            except OSError:
                continue
        return 0

    def stop(self) -> None:
        """Kill the host and the storage daemon."""
        self.host.process.kill()
        self.pool.process.kill()
