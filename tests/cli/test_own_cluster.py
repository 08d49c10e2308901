"""On a machine of a cluster `plasma` talks to that cluster, unless it is told otherwise."""

import os
from pathlib import Path

import pytest

from plasmacloud.base.process import free_ports
from plasmacloud.cli.main import cli
from support.cli import Cli


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Configure a machine whose store is not running, so that errors reveal the endpoint that was used."""
    (tmp_path / "server").mkdir()
    (tmp_path / "server" / "endpoints").write_text(f"127.0.0.1:{free_ports(1)[0]}\n")
    file = tmp_path / "server.toml"
    file.write_text(f'name = "n1"\ndata-dir = "{tmp_path}"\n[store]\n')
    monkeypatch.setenv("PLASMA_SERVER_CONFIG", str(file))
    monkeypatch.delenv("PLASMA_ENDPOINTS", raising=False)
    return file


def test_commands_default_to_the_cluster_of_this_machine(plasma: Cli, machine: Path) -> None:
    own = (machine.parent / "server" / "endpoints").read_text().strip()
    assert f"{own} cannot be reached" in plasma("kv", "get", "x").output


def test_explicit_endpoints_override_the_cluster_of_this_machine(plasma: Cli, machine: Path) -> None:
    """The machine's certificates are not used for the other cluster."""
    machine.write_text(machine.read_text().replace("[store]", 'pki = "/nowhere"\n[store]'))
    other = f"127.0.0.1:{free_ports(1)[0]}"
    assert "/nowhere" in plasma("kv", "get", "x").output
    assert f"{other} cannot be reached" in plasma("--endpoints", other, "kv", "get", "x").output
    assert f"{other} cannot be reached" in plasma("kv", "get", "x", "--endpoints", other).output


def test_a_missing_endpoints_file_is_reported_with_a_hint(plasma: Cli, machine: Path) -> None:
    (machine.parent / "server" / "endpoints").unlink()
    output = plasma("kv", "get", "x").output
    assert "cannot read the endpoints" in output
    assert "plasma server" in output


@pytest.fixture
def default_endpoint(machine: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Replace the default endpoint with a free port, so that a store on this machine is never contacted."""
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setattr(next(param for param in cli.params if param.name == "endpoints"), "default", endpoint)
    return endpoint


def hint_of(plasma: Cli, *args: str) -> str:
    output = plasma(*args).output
    assert "cannot be reached" in output
    return output.partition("hint: ")[2]


def test_an_installed_cluster_is_not_told_to_run_plasma_up(plasma: Cli, machine: Path, default_endpoint: str) -> None:
    hint = hint_of(plasma, "kv", "get", "x")
    assert "systemctl status plasma" in hint
    assert "plasma up" not in hint
    machine.write_text("not TOML")
    hint = hint_of(plasma, "kv", "get", "x")
    assert str(machine) in hint
    assert "plasma up" not in hint


def test_plasma_up_is_suggested_only_without_endpoints(
    plasma: Cli, machine: Path, default_endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.unlink()
    get, flag = ("kv", "get", "x"), ("--endpoints", default_endpoint)
    assert "plasma up" in hint_of(plasma, *get)
    hints = [hint_of(plasma, *flag, *get), hint_of(plasma, *get, *flag)]
    monkeypatch.setenv("PLASMA_ENDPOINTS", default_endpoint)
    for hint in (*hints, hint_of(plasma, *get)):
        assert "PLASMA_ENDPOINTS" in hint
        assert "plasma up" not in hint


@pytest.mark.parametrize("closed", ["server.toml", "n1.key"])
def test_a_user_without_root_is_told_to_use_sudo_or_to_log_in(plasma, machine, default_endpoint, monkeypatch, closed):
    machine.write_text(machine.read_text().replace("[store]", f'pki = "{machine.parent}"\n[store]'))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(machine.parent))
    monkeypatch.setattr(os, "access", lambda path, _mode: Path(path).name != closed)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert "with `sudo`, or log in with `plasma login`" in plasma("status").output
