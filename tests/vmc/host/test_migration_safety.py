"""With two real hosts: a guest survives a migration that the target refuses, and changes of the failover settings."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from host_rig import Etcd, Host, accelerator_proof, eventually, qemu_or_skip
from test_host_drain import running

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient
from plasmacloud.client.errors import LeaseNotFound
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.model.records import ALIVE, OWNERS, Owner, decode_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]


class Plane:
    """A store, a pool and two hosts. The QEMU of h2 gives its disks a property that differs from that on h1."""

    def __init__(self, directory: Path, programs: Path) -> None:
        qemu = qemu_or_skip()
        self.directory = directory
        self.store = Etcd(directory)
        self.hosts = {name: Host(directory, self.store, name, lease="5s") for name in ("h1", "h2")}
        for host in self.hosts.values():
            host.data_dir.mkdir(mode=0o700)
            (host.data_dir / "accelerator.json").write_bytes(accelerator_proof(qemu.system))
        other = programs / qemu.system.name
        other.write_text(
            f'#!/bin/sh\nexec {qemu.system} {" ".join(qemu.arguments)} "$@" -global virtio-blk-pci.vectors=5\n'
        )
        for path in (programs, other):
            path.chmod(0o755)
        self.hosts["h2"].process.env = {**qemu.full_environment(), "PLASMA_QEMU": str(programs)}
        serve = ["pool", "serve", "--data-dir", str(directory / "pool"), "--listen", f"127.0.0.1:{free_ports(1)[0]}"]
        self.pool = ManagedProcess("pool", self._command(*serve), log_path=directory / "pool.log")

    def _command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(self.store.endpoints), *arguments]

    def plasma(self, *arguments: str, fails: bool = False) -> str:
        done = subprocess.run(self._command(*arguments), capture_output=True, text=True, timeout=90, check=False)
        assert bool(done.returncode) is fails, done.stdout + done.stderr
        return done.stderr if fails else done.stdout

    def guest_on(self, host: str) -> int:
        keeper = self.hosts[host].process.pid
        children = Path(f"/proc/{keeper}/task/{keeper}/children").read_text().split()
        return next(int(pid) for pid in children if b"guest=clock" in Path(f"/proc/{pid}/cmdline").read_bytes())

    def counter(self) -> int:
        disks = list((self.directory / "pool" / "disks").glob("clock-*.raw"))
        state = read_disk(disks[0]).state if disks else None
        return state.counter if state else 0

    def assert_undisturbed(self) -> None:
        """Check that the guest ticks in its first generation and has never rebooted."""
        before = self.counter()
        eventually("the guest ticks", lambda: self.counter() > before + 3)
        log = read_disk(next((self.directory / "pool" / "disks").glob("clock-*.raw")))
        assert (find_flaws(log), log.ring[-1].boot) == ((), 1)
        with SyncClient(self.store.endpoints) as client:
            owner = decode_record(client.get(OWNERS + "clock").kvs[0].value, Owner)
        assert (owner.host, owner.generation) == ("h1", 1)


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plane]:
    with tempfile.TemporaryDirectory() as programs:
        plane = Plane(tmp_path_factory.mktemp("plane"), Path(programs))
        try:
            plane.store.start()
            with running(plane.pool, *(host.process for host in plane.hosts.values())):
                eventually("the hosts are ready", lambda: plane.plasma("host", "list").count(" ready ") == 2)
                plane.plasma("vm", "launch", "ticker", "clock")
                plane.assert_undisturbed()
                yield plane
        finally:
            plane.store.stop()


def test_a_guest_keeps_running_when_the_target_refuses_its_state(plane: Plane) -> None:
    assert "h2" in plane.plasma("vm", "migrate", "clock", "--to", "h2", fails=True)
    assert "migration ended" in plane.hosts["h1"].log.read_text()
    plane.assert_undisturbed()


def test_a_guest_resumes_when_the_target_hangs_after_everything_was_sent(plane: Plane) -> None:
    log = plane.hosts["h1"].log
    before = len(log.read_text())
    source = plane.guest_on("h1")
    os.kill(source, signal.SIGSTOP)  # so that the target can be stopped before the first byte
    try:
        plane.plasma("vm", "migrate", "clock", "--to", "h2", "--no-wait")
        eventually("the target listens", lambda: "starting live migration" in log.read_text()[before:])
        os.kill(plane.guest_on("h2"), signal.SIGSTOP)
    finally:
        os.kill(source, signal.SIGCONT)
    eventually("the migration has ended", lambda: "migration ended" in log.read_text()[before:])
    assert "problem=none" not in log.read_text()[before:]
    plane.assert_undisturbed()


def test_the_lease_changes_without_a_pause(plane: Plane) -> None:
    def ttl_s() -> int:
        lease = client.get(ALIVE + "h1").kvs[0].lease
        try:
            return client.lease_time_to_live(lease).granted_ttl_s
        except LeaseNotFound:  # The key has just moved to the next lease.
            return 0

    log = plane.hosts["h1"].log
    before = len(log.read_text())
    with SyncClient(plane.store.endpoints) as client:
        assert json.loads(plane.plasma("cluster", "failover", "set", "--lease", "20s", "-o", "json"))["lease_s"] == 20
        eventually("the lease is longer", lambda: ttl_s() == 20)
        plane.plasma("cluster", "failover", "reset")
        eventually("the lease is the host's own", lambda: ttl_s() == 5)
    assert "whole number" in plane.plasma("cluster", "failover", "set", "--lease", "1s", fails=True)
    plane.assert_undisturbed()
    assert "guest: paused" not in log.read_text()[before:]


def test_nothing_moves_while_failover_is_suspended(plane: Plane) -> None:
    assert "suspended, resumes in" in plane.plasma("cluster", "failover", "suspend", "--reason", "new switch")
    keeper = plane.hosts["h1"].process.pid
    with SyncClient(plane.store.endpoints) as client:
        os.kill(keeper, signal.SIGSTOP)
        try:
            eventually("the lease has expired", lambda: not client.get(ALIVE + "h1").kvs)
            plane.plasma("vm", "launch", "ticker", "other")  # The controller has acted since the lease expired.
        finally:
            os.kill(keeper, signal.SIGCONT)
        eventually("the host is back", lambda: client.get(ALIVE + "h1").kvs)
    assert "enabled" in plane.plasma("cluster", "failover", "resume")
    plane.assert_undisturbed()
