"""Guests on hosts of `plasma up --vms` speak with each other, over networks of VMs and over a bridge."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cli_runner import Plasma
from test_up import TIMEOUT_S, Up, free_port_base, running
from test_up_vms import ready, skip_unless_possible, vms_of

from plasmacloud.guests.caller import Call, read_calls
from plasmacloud.sandbox.network import enter

pytestmark = pytest.mark.extended


class Cloud:
    """Three hosts, and the VMs on them."""

    def __init__(self, up: Up, plasma: Plasma, directory: Path) -> None:
        self.wait_for: Callable[[Callable[[], Any], str], Any] = up.wait_for
        self._plasma = plasma
        self._hosts = directory / "data"
        facts = ready(up, directory)
        self._endpoints = facts["endpoints"]
        self.pids = {machine["name"]: machine["pid"] for machine in facts["machines"]}
        self.vm = vms_of(plasma, self._endpoints)

    def do(self, *words: str, exit_code: int = 0) -> str:
        """``plasma vm …``"""
        done = self._plasma("vm", *words, "--endpoints", self._endpoints, "--timeout", "20s")
        assert done.exit_code == exit_code, done.output
        return done.output

    def heard_by(self, name: str) -> list[Call]:
        """On the host that it is on now."""
        consoles = (self._hosts / self.vm(name)["host"] / "host" / "vms").glob(f"{name}-*.console")
        return [call for console in consoles for call in read_calls(console.read_bytes())]

    def run_on(self, host: str, *command: str) -> None:
        """As its administrator."""
        subprocess.run([sys.executable, "-I", "-S", enter.__file__, str(self.pids[host]), *command], check=True)


@pytest.fixture
def cloud(plasma: Plasma, tmp_path: Path) -> Iterator[Cloud]:
    skip_unless_possible()
    argv = [sys.executable, "-m", "plasmacloud", "up", "--vms", "--data-dir", str(tmp_path / "data"), "-o", "json"]
    with running([*argv, "--ready-timeout", "2m", "--port-base", str(free_port_base())], tmp_path) as up:
        yield Cloud(up, plasma, tmp_path)
        up.child.send_signal(signal.SIGTERM)
        assert up.child.wait(TIMEOUT_S) == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_guests_speak_wherever_they_go(cloud: Cloud, tmp_path: Path) -> None:
    """Over a live migration, and after the death of a host."""
    vm, heard_by = cloud.vm, cloud.heard_by
    for name in ("a", "b"):
        cloud.do("launch", "caller", name, "--network", "lan", "--screen")
    there = vm("b")["host"]
    assert vm("a")["host"] != there
    cloud.wait_for(lambda: heard_by("a") and heard_by("b"), "a word from each other")

    (free,) = {"h1", "h2", "h3"} - {vm("a")["host"], there}
    before = heard_by("b")[-1]
    cloud.do("migrate", "a", "--to", free)
    after = len(heard_by("b"))
    cloud.wait_for(lambda: len(heard_by("b")) > after + 20, "more words after the move")
    counters = [call.counter for call in heard_by("b") if call.counter >= before.counter]
    assert counters == sorted(counters), "the same guest goes on"
    assert {call.sender for call in heard_by("b")} == {before.sender}
    cloud.do("screen", "a", "--screenshot", str(tmp_path / "a.png"))
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")

    os.kill(cloud.pids[free], signal.SIGKILL)
    cloud.wait_for(lambda: vm("a")["host"] != free and vm("a")["state"] == "running", "start elsewhere")
    cloud.wait_for(lambda: heard_by("b")[-1].counter < before.counter, "word of the guest that has begun anew")
    assert heard_by("b")[-1].sender == before.sender, "it has kept its address"
    cloud.wait_for(lambda: heard_by("a"), "answer")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not os.access("/dev/net/tun", os.R_OK | os.W_OK), reason="this user may not open /dev/net/tun")
def test_a_vm_goes_where_its_bridge_is(cloud: Cloud) -> None:
    cloud.do("launch", "caller", "a", "--network", "bridge:br0", "--within", "1s", exit_code=1)
    assert cloud.vm("a")["reason"] == "no host with the bridge br0 has capacity for 1 CPU and 64 MiB"
    assert "h2 has no bridge br0" in cloud.vm("a")["why"]

    cloud.run_on("h2", "ip", "link", "add", "br0", "type", "bridge")
    cloud.run_on("h2", "ip", "link", "set", "br0", "up")
    cloud.do("launch", "caller", "b", "--network", "bridge:br0")
    cloud.wait_for(lambda: cloud.vm("a")["state"] == "running", "start of the one that waited")
    assert [cloud.vm(name)["host"] for name in ("a", "b")] == ["h2", "h2"]
    assert "has no bridge br0" in cloud.do("migrate", "a", exit_code=1)
    cloud.wait_for(lambda: cloud.heard_by("a") and cloud.heard_by("b"), "a word over the bridge")
