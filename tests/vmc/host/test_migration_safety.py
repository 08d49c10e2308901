"""With two real hosts: a guest survives a migration that the target refuses, and changes of the failover settings."""

import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from host_rig import HostCluster, children, qemu_or_skip

from plasmacloud.client.errors import LeaseNotFound
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.model.records import ALIVE, OWNERS, Owner, decode_record
from support.store import Etcd, Store
from support.wait import wait_until

pytestmark = [pytest.mark.extended]


class Plane(HostCluster):
    """A store, a pool and two hosts. The QEMU of h2 gives its disks a property that differs from that on h1."""

    def __init__(self, directory: Path, store: Store, programs: Path) -> None:
        super().__init__(directory, store, hosts=("h1", "h2"), lease="8s")
        qemu = qemu_or_skip()
        other = programs / qemu.system.name
        other.write_text(
            f'#!/bin/sh\nexec {qemu.system} {" ".join(qemu.arguments)} "$@" -global virtio-blk-pci.vectors=5\n'
        )
        for path in (programs, other):
            path.chmod(0o755)
        self.hosts["h2"].process.env = {**qemu.full_environment(), "PLASMA_QEMU": str(programs)}

    def guest_on(self, host: str) -> int:
        processes = children(self.hosts[host].process.pid)
        return next(pid for pid in processes if b"guest=clock" in Path(f"/proc/{pid}/cmdline").read_bytes())

    def counter(self) -> int:
        disks = list((self.directory / "pool" / "disks").glob("clock-*.raw"))
        state = read_disk(disks[0]).state if disks else None
        return state.counter if state else 0

    def assert_undisturbed(self) -> None:
        """Check that the guest ticks in its first generation and has never rebooted."""
        before = self.counter()
        wait_until(lambda: self.counter() > before + 3, "the guest ticks")
        log = read_disk(next((self.directory / "pool" / "disks").glob("clock-*.raw")))
        assert (find_flaws(log), log.ring[-1].boot) == ((), 1)
        with self.store.client() as client:
            owner = decode_record(client.get(OWNERS + "clock").kvs[0].value, Owner)
        assert (owner.host, owner.generation) == ("h1", 1)


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plane]:
    directory = tmp_path_factory.mktemp("plane")
    with (
        tempfile.TemporaryDirectory() as programs,
        Etcd(directory) as store,
        Plane(directory, store, Path(programs)) as plane,
    ):
        plane.plasma("vm", "create", "ticker", "clock")
        plane.assert_undisturbed()
        yield plane


def test_a_guest_keeps_running_when_the_target_refuses_its_state(plane: Plane) -> None:
    assert "h2" in plane.cli.fails("vm", "migrate", "clock", "--to", "h2")
    # The source logs no result if the target reports the failure first.
    assert "starting live migration" in plane.hosts["h1"].log.read_text()
    plane.assert_undisturbed()


def test_a_guest_resumes_when_the_target_hangs_after_everything_was_sent(plane: Plane) -> None:
    log = plane.hosts["h1"].log
    before = len(log.read_text())
    source = plane.guest_on("h1")
    os.kill(source, signal.SIGSTOP)  # so that the target can be stopped before the first byte
    try:
        plane.plasma("vm", "migrate", "clock", "--to", "h2", "--no-wait")
        wait_until(lambda: "starting live migration" in log.read_text()[before:], "the target listens")
        os.kill(plane.guest_on("h2"), signal.SIGSTOP)
    finally:
        os.kill(source, signal.SIGCONT)
    wait_until(lambda: "migration ended" in log.read_text()[before:], "the migration has ended")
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
    with plane.store.client() as client:
        assert plane.cli.json("cluster", "failover", "set", "--lease", "20s")["lease_s"] == 20
        wait_until(lambda: ttl_s() == 20, "the lease is longer")
        plane.plasma("cluster", "failover", "reset")
        wait_until(lambda: ttl_s() == 8, "the lease is the host's own")
    assert "whole number" in plane.cli.fails("cluster", "failover", "set", "--lease", "1s")
    plane.assert_undisturbed()
    assert "guest: paused" not in log.read_text()[before:]


def test_nothing_moves_while_failover_is_suspended(plane: Plane) -> None:
    assert "suspended, resumes in" in plane.plasma("cluster", "failover", "suspend", "--reason", "new switch")
    keeper = plane.hosts["h1"].process.pid
    with plane.store.client() as client:
        os.kill(keeper, signal.SIGSTOP)
        try:
            wait_until(lambda: not client.get(ALIVE + "h1").kvs, "the lease has expired")
            plane.plasma("vm", "create", "ticker", "other")  # The controller has acted since the lease expired.
        finally:
            os.kill(keeper, signal.SIGCONT)
        wait_until(lambda: client.get(ALIVE + "h1").kvs, "the host is back")
    assert "enabled" in plane.plasma("cluster", "failover", "resume")
    plane.assert_undisturbed()
