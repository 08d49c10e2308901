"""Guests on hosts of `plasma up --vms` speak with each other, over networks of VMs and over a bridge."""

import os
import signal
import subprocess
import sys

import pytest

from plasmacloud.base.system_tools import environment
from plasmacloud.sandbox.network import enter
from support.caller_output import read_calls
from support.cloud import cloud_timeout, require_namespaces, require_qemu
from support.up import Up
from support.wait import wait_until

pytestmark = [pytest.mark.extended, cloud_timeout]


@pytest.fixture(scope="module")
def up(tmp_path_factory):
    require_qemu()
    require_namespaces()
    with Up(tmp_path_factory.mktemp("up"), "--vms") as up:
        yield up
        up.stop(signal.SIGTERM)


def show(up, vm):
    return up.plasma.json("vm", "show", vm)


def calls_received(up, vm):
    """Return the frames that a guest has received on its current host."""
    consoles = (up.data / show(up, vm)["host"] / "host" / "vms").glob(f"{vm}-*.console")
    return [call for console in consoles for call in read_calls(console.read_bytes())]


@pytest.mark.skipif(not os.access("/dev/net/tun", os.R_OK | os.W_OK), reason="this user may not open /dev/net/tun")
def test_a_vm_is_placed_only_on_a_host_that_has_its_bridge(up):
    up.plasma.fails("vm", "create", "caller", "c", "--network", "bridge:br0", "--within", "1s", exit_code=1)
    reason = "no available host has the bridge br0"
    wait_until(lambda: show(up, "c")["reason"] == reason, reason)
    assert "h2 has no bridge br0" in show(up, "c")["why"]

    on_h2 = [sys.executable, "-I", "-S", enter.__file__, str(up.machine_pid("h2"))]
    subprocess.run([*on_h2, "ip", "link", "add", "br0", "up", "type", "bridge"], check=True, env=environment())
    up.plasma.ok("vm", "create", "caller", "d", "--network", "bridge:br0")
    wait_until(lambda: show(up, "c")["state"] == "running", "the waiting VM starts")
    assert [show(up, vm)["host"] for vm in "cd"] == ["h2", "h2"]
    assert "has no bridge br0" in up.plasma.fails("vm", "migrate", "c", exit_code=1)
    wait_until(lambda: calls_received(up, "c") and calls_received(up, "d"), "frames cross the bridge")
    for vm in "cd":
        up.plasma.ok("vm", "stop", vm, "--force")


def test_guests_stay_connected_through_a_migration_and_a_failover(up, tmp_path):
    for vm in "ab":
        up.plasma.ok("vm", "create", "caller", vm, "--network", "lan", "--screen")
    (free,) = {"h1", "h2", "h3"} - {show(up, vm)["host"] for vm in "ab"}
    wait_until(lambda: calls_received(up, "a") and calls_received(up, "b"), "the guests reach each other")

    before = calls_received(up, "b")[-1]
    up.plasma.ok("vm", "migrate", "a", "--to", free)
    count = len(calls_received(up, "b"))
    wait_until(lambda: len(calls_received(up, "b")) > count + 20, "frames arrive after the migration")

    def has_rebooted():
        counters = [call.counter for call in calls_received(up, "b") if call.sender == before.sender]
        return counters != sorted(counters)

    assert not has_rebooted()
    up.plasma.ok("vm", "screen", "a", "--screenshot", tmp_path / "a.png")
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")

    up.cut_power(free)
    wait_until(has_rebooted, "frames arrive from the restarted guest")
    wait_until(lambda: (vm := show(up, "a"))["host"] != free and vm["state"] == "running", "a runs on another host")
    assert {call.sender for call in calls_received(up, "b")} == {before.sender}, "the guest keeps its MAC address"
    wait_until(lambda: calls_received(up, "a"), "the restarted guest receives frames")
