"""A machine's configuration file, systemd unit and metrics page."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cli.cluster.startup import check_machine
from plasmacloud.cluster.bootstrap import bootstrap_machine, disable_bootstrap
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.machine_metrics import merge
from plasmacloud.cluster.supervisor.machine_state import MachineState, RoleReport
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.systemd import unit_text


def test_bootstrap_is_disabled_without_losing_manual_edits(tmp_path: Path) -> None:
    file = tmp_path / "server.toml"
    pki, store = str(tmp_path / "pki"), ("10.0.0.1:2379",)
    machine = MachineConfig(name="n1", address="10.0.0.1", data_dir="/data", pki=pki, insecure=True, endpoints=store)
    bootstrap_machine(machine, ["store", "host"], file)
    authority = (tmp_path / "pki" / "ca.crt").read_bytes()
    assert "--bootstrap" in (founder := read_server(file)[1][0]).argv
    file.write_text(file.read_text() + 'memory = "8GiB"\n')

    disable_bootstrap(machine, file)
    read, (store, _, host) = read_server(file)
    assert read.name == "n1"
    assert read.insecure
    assert "--bootstrap" not in store.argv
    assert store.equivalent_argv == founder.argv, "a reload must not restart the store"
    assert store.argv[-2:] == ("--join", "10.0.0.1:2379")
    assert host.argv[-2:] == ("--memory", "8GiB")
    bootstrap_machine(machine, ["store"], file)  # it was interrupted, and is done again
    assert (tmp_path / "pki" / "ca.crt").read_bytes() == authority


def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("no systemd-analyze here")
    command = [sys.executable, "-m", "plasmacloud", "server", "--config", "/a b/%n$x"]
    text = unit_text(command, "/var/lib/plasma", stops_within_s=90.0)
    unit = tmp_path / "plasma.service"
    unit.write_text(text)
    done = subprocess.run([analyze, "verify", "--man=no", str(unit)], capture_output=True, text=True, timeout=60)
    about_it = [line for line in done.stderr.splitlines() if "plasma.service" in line]
    assert about_it == []
    assert '"/a b/%%n$$x"' in text
    assert "TimeoutStopSec=100\n" in text


def test_one_metrics_page_covers_all_roles() -> None:
    state = MachineState(
        name="n1",
        supervisor=1,
        roles=(
            RoleReport(name="store", state=RoleState.READY, restarts=2, metrics="/metrics"),
            RoleReport(name="api", state=RoleState.ENDED, problem="exited with status 1"),
        ),
    )
    assert state.problems == ["api: exited with status 1"]
    process = "# HELP cpu_total Time\n# TYPE cpu_total counter\ncpu_total 1.5\n"
    page = merge(state, {"store": process, "api": process.replace("1.5", "2.5")}).decode()
    assert page.count("# TYPE cpu_total counter") == 1
    assert 'cpu_total{role="store"} 1.5' in page
    assert 'cpu_total{role="api"} 2.5' in page
    assert 'plasma_role_ready{role="api"} 0.0' in page
    assert 'plasma_role_restarts{role="store"} 2.0' in page
    assert 'plasma_role_scraped{role="store"} 1.0' in page
    assert 'plasma_role_scraped{role="store"} 0.0' in merge(state, {}).decode()


def test_setup_problems_are_reported_before_anything_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plasmacloud.cluster.systemd.shutil.which", lambda _name: None)
    with pytest.raises(ConfigError, match="systemd is not running on this machine"):
        check_machine(["store"], [tmp_path], systemd=True)
    monkeypatch.setattr("os.access", lambda *_: False)
    with pytest.raises(ConfigError, match=f"{tmp_path} is not writable by this user"):
        check_machine(["store"], [tmp_path / "etc" / "plasma"], systemd=False)
