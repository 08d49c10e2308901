"""A host is drained while a real guest writes to its disk."""

import json
import signal
from pathlib import Path

import pytest
from host_rig import HostCluster

from plasmacloud.guests.ticker import TickLog, find_flaws, read_disk
from support.store import Store
from support.wait import DEADLINE_S, wait_until


@pytest.mark.slow
def test_a_drain_migrates_a_running_guest_and_keeps_its_hardware_version(store: Store, tmp_path: Path) -> None:

    def ticks() -> TickLog:
        (disk,) = (tmp_path / "pool" / "disks").glob("clock-*.raw")
        return read_disk(disk)

    with HostCluster(tmp_path, store, hosts=("h1", "h2")) as cluster:
        plasma = cluster.cli.ok
        plasma("vm", "create", "ticker", "clock")
        wait_until(lambda: ticks().ring, "the guest ticks")
        plasma("vm", "set", "clock", "--hardware", "1")

        drained = json.loads(plasma("host", "drain", "h1", "-o", "json"))
        assert (drained["state"], drained["moved"]) == ("drained", {"clock": "h2"})
        before = ticks().ring[-1].counter
        wait_until(lambda: ticks().ring[-1].counter > before, "it ticks elsewhere")
        assert ticks().ring[-1].boot == 1, "it moved while it ran"
        assert find_flaws(ticks()) == ()
        shown = json.loads(plasma("vm", "show", "clock", "-o", "json"))
        assert (shown["hardware"], shown["running_hardware"]) == (1, 5), "it keeps its devices until its next start"

        plasma("backup", "run", "--unencrypted", str(tmp_path / "backups"), "--vms", "clock")
        plasma("backup", "restore-vm", str(tmp_path / "backups"), "clock", "--as", "restored")
        assert json.loads(plasma("vm", "show", "restored", "-o", "json"))["hardware"] == 1, "a backup keeps the version"

        assert cluster.cli.json("cluster", "migration", "show")["on_host_stop"] == "migrate"
        plasma("host", "undrain", "h1")
        keeper = cluster.hosts["h2"].process
        keeper.signal(signal.SIGTERM)
        assert keeper.wait(DEADLINE_S) == 0
        assert cluster.show("clock")["host"] == "h1", "a stop is a drain too"
        keeper.start()
        wait_until(lambda: cluster.show("clock")["host"] == "h2", "the guest returns")
        before = ticks().ring[-1].counter
        wait_until(lambda: ticks().ring[-1].counter > before, "it ticks on its former host")
        assert (ticks().ring[-1].boot, find_flaws(ticks())) == (1, ())
