"""`plasma status`, on a real store: one screen, and an exit code for monitors."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from running_plane import Plasma, RunningPlane

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.logging import kept_events
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Phase
from support.cli import invoke
from support.store import STEADY_TIMERS, ChainFire


@pytest.fixture
def three_members(tmp_path: Path) -> Iterator[tuple[RunningPlane, Plasma]]:
    """A store that can lose a member, hosts of 1000 MiB, and the command line."""
    with ChainFire(tmp_path, 3, timers=STEADY_TIMERS) as store:
        running = RunningPlane(store.endpoints)
        with kept_events():
            running.start()
            try:
                endpoints = store.address
                yield running, lambda *argv: invoke("--endpoints", endpoints, "--timeout", "60s", *argv)
            finally:
                running.stop()


@pytest.mark.slow
def test_the_exit_code_is_0_only_while_any_one_host_may_die(three_members: tuple[RunningPlane, Plasma]) -> None:
    plane, plasma = three_members
    assert plasma("vm", "create", "ticker", "a", "--memory", "600MiB").exit_code == ExitCode.OK
    calm = plasma("status")
    assert (calm.exit_code, calm.stdout.splitlines()[0]) == (ExitCode.OK, "✓ Any one host may die")
    assert all(len(line) <= 80 for line in calm.stdout.splitlines())

    plasma("vm", "create", "ticker", "b", "--memory", "600MiB")
    plasma("vm", "create", "ticker", "c", "--memory", "600MiB")
    full = plasma("status", "-o", "json")
    said = json.loads(full.stdout)
    assert (full.exit_code, said["may_die"]) == (ExitCode.FAILED, False)
    assert said["sentence"] == "No host may die: a, b and c would not fit on another host"
    assert [danger["machine"] for danger in said["must_not_die"]] == ["h1", "h2", "h3"]
    assert plasma("host", "what-if").exit_code == ExitCode.FAILED, "the older question has the same answer"

    plasma("vm", "delete", "c", "--force")
    host = json.loads(plasma("vm", "show", "a", "-o", "json").stdout)["host"]
    plane.do(lambda plane: plane.power_off(host))

    def runs_elsewhere(now: Inventory) -> bool:
        owner = now.vms["a"].owner
        return owner is not None and owner.host != host and owner.phase is Phase.RUNNING

    plane.do(lambda plane: plane.until(runs_elsewhere))
    after = json.loads(plasma("status", "-o", "json").stdout)
    assert (after["vms_up"], after["vms_wanted"]) == (2, 2)
    assert re.fullmatch(r"\d+\.\d s", after["figures"][0]["value"]), after
    assert {line["name"]: line["state"] for line in after["hosts"]}[host] == "lost"
