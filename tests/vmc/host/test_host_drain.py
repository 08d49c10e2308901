"""A host is emptied while a real guest counts on its disk: it goes on counting on the other host."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from host_rig import Host, Store, accelerator_proof, eventually, qemu_or_skip

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.guests.ticker import TickLog, find_flaws, read_disk


@contextmanager
def running(*processes: ManagedProcess) -> Iterator[None]:
    """All of them, and none afterwards."""
    try:
        for process in processes:
            process.start()
        yield
    finally:
        for process in processes:
            process.kill()


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_a_guest_goes_on_counting_elsewhere(store: Store, tmp_path: Path) -> None:
    qemu = qemu_or_skip()

    def plasma(*arguments: str) -> str:
        argv = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(store.endpoints), *arguments]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=90, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def ticks() -> TickLog:
        (disk,) = (tmp_path / "pool" / "disks").glob("clock-*.raw")
        return read_disk(disk)

    hosts = {name: Host(tmp_path, store, name) for name in ("h1", "h2")}
    for host in hosts.values():
        host.data_dir.mkdir(mode=0o700)
        (host.data_dir / "accelerator.json").write_bytes(accelerator_proof(qemu.system))
    (port,) = free_ports(1)
    argv = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(store.endpoints), "pool", "serve"]
    argv += ["--data-dir", str(tmp_path / "pool"), "--listen", f"127.0.0.1:{port}"]
    pool = ManagedProcess("pool", argv, log_path=tmp_path / "pool.log")
    with running(pool, *(host.process for host in hosts.values())):
        eventually("hosts and pool are there", lambda: plasma("host", "list").count(" ready ") == 2)
        plasma("vm", "launch", "ticker", "clock")
        eventually("the guest ticks", lambda: ticks().ring)
        plasma("vm", "set", "clock", "--hardware", "1")

        drained = json.loads(plasma("host", "drain", "h1", "-o", "json"))
        assert (drained["state"], drained["moved"]) == ("drained", {"clock": "h2"})
        before = ticks().ring[-1].counter
        eventually("it ticks elsewhere", lambda: ticks().ring[-1].counter > before)
        assert ticks().ring[-1].boot == 1, "it moved while it ran"
        assert find_flaws(ticks()) == ()
        shown = json.loads(plasma("vm", "show", "clock", "-o", "json"))
        assert (shown["hardware"], shown["running_hardware"]) == (1, 3), "it keeps its devices until its next start"

        plasma("backup", "run", str(tmp_path / "backups"), "--vms", "clock")
        plasma("backup", "restore-vm", str(tmp_path / "backups"), "clock", "--as", "restored")
        assert json.loads(plasma("vm", "show", "restored", "-o", "json"))["hardware"] == 1, "a backup keeps the version"
