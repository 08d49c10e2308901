"""The checks from which a host's conditions come."""

import errno
import os
import socket
import tempfile

import pytest

from plasmacloud.vmc.host.checks.hypervisor import QemuCheck, check_kvm
from plasmacloud.vmc.host.checks.periodic import HUNG_AFTER_POLLS, PeriodicCheck
from plasmacloud.vmc.host.checks.system_disk import HUNG, check_system_disk
from plasmacloud.vmc.host.checks.uplinks import Link, UplinkCheck, read_links
from plasmacloud.vmc.qemu_programs import Qemu


def test_a_working_disk_passes_and_keeps_no_file(tmp_path):
    assert check_system_disk(tmp_path) == []
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("code", "problem"), [(errno.EROFS, "is read-only"), (errno.ENOSPC, "is full")])
def test_a_disk_error_is_named(tmp_path, monkeypatch, code, problem):
    def fail(**_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(tempfile, "TemporaryFile", fail)
    assert [each.summary for each in check_system_disk(tmp_path)] == [f"has a system disk that {problem}"]


def test_a_condition_needs_two_consecutive_failures():
    check, results = PeriodicCheck(iter([[HUNG], [], [HUNG], [HUNG], []]).__next__), []
    for _ in range(5):
        check.run_once()
        results.append(check.poll())
    assert results == [[], [], [], [HUNG], []]


def test_only_a_check_that_is_running_can_hang():
    results = []

    def poll_for_long():
        results.extend(check.poll() for _ in range(HUNG_AFTER_POLLS))
        return []

    check = PeriodicCheck(poll_for_long, if_hung=HUNG)
    poll_for_long()
    check.run_once()
    assert results == [[]] * (2 * HUNG_AFTER_POLLS - 1) + [[HUNG]]
    assert check.poll() == []


def test_qemu_is_started_only_on_suspicion(tmp_path):
    program, failures = tmp_path / "qemu", []
    program.symlink_to("/bin/false")
    check = QemuCheck(Qemu(system=program, version=(7,)), lambda: set(failures))
    assert check() == []
    failures.append("web")
    assert "fails with status 1" in check()[0].message
    program.unlink()
    program.symlink_to("/bin/true")
    assert check() == []
    program.unlink()
    assert "No such file" in check()[0].message


def test_a_missing_kvm_device_blocks_starts(tmp_path):
    assert check_kvm(str(tmp_path / "kvm"))[0].blocks_starts


def test_the_kernel_lists_the_loopback_interface():
    assert (socket.if_nametoindex("lo"), "lo", "", 0) in [link[:4] for link in read_links()]


def test_a_bridge_needs_one_uplink_with_a_carrier_unless_it_never_had_one():
    bridge, tap = Link(1, "br0", "bridge"), Link(2, "tap", "tun", master=1)
    dead, alive = Link(3, "eth0", master=1, carrier=False), Link(4, "eth1", master=1)
    states = [[bridge, tap], [bridge, dead, alive], [bridge, tap, dead], [bridge, tap], [], [bridge, alive]]
    check = UplinkCheck(lambda: ["br0"], iter(states).__next__)
    assert [[each.message.rpartition(": ")[2] for each in check()] for _ in states] == [
        [],
        [],
        ["there is no carrier on eth0"],
        ["its uplink was removed"],
        ["has lost the bridge br0"],
        [],
    ]
