"""`plasma cluster init --systemd`, with a systemctl that does what the unit says and nothing else."""

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from plasmacloud.base.process import launch
from plasmacloud.cluster import systemd
from plasmacloud.cluster.join.token import decode_token
from plasmacloud.cluster.supervisor.machine_state import running_supervisor
from support.cli import invoke
from support.cloud import loopback_addresses
from support.wait import DEADLINE_S


class Systemctl:
    """Starts what the unit says."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.commands: list[str] = []
        self.server: subprocess.Popen[bytes] | None = None

    def __call__(self, *words: str) -> None:
        self.commands.append(" ".join(words))
        if words[0] == "enable":
            unit = (self.directory / systemd.UNIT).read_text()
            command = re.search(r"^ExecStart=(.*)$", unit, re.MULTILINE)
            assert command is not None
            self.server = launch(shlex.split(command[1]), stderr=subprocess.DEVNULL)


@pytest.fixture
def systemctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Systemctl]:
    made = Systemctl(tmp_path)
    monkeypatch.setattr(systemd, "DIRECTORY", tmp_path)
    monkeypatch.setattr(systemd, "control", made)
    monkeypatch.setattr(systemd, "check_systemd", lambda: None)
    monkeypatch.setattr("plasmacloud.cli.cluster.startup.check_systemd", lambda: None)
    yield made
    if made.server is not None:
        made.server.send_signal(signal.SIGTERM)
        assert made.server.wait(DEADLINE_S) == 0


def test_the_command_returns_when_the_machine_is_ready(systemctl: Systemctl, tmp_path: Path) -> None:
    data, (address,) = tmp_path / "data", loopback_addresses(1)
    words = ["cluster", "init", "--systemd", "--name", "n1", "--address", address, "--roles", "store"]
    words += ["--config", str(tmp_path / "server.toml"), "--data-dir", str(data)]
    done = invoke(*words)
    assert done.exit_code == 0, done.output
    assert systemctl.commands == ["daemon-reload", f"enable --now {systemd.UNIT}"]
    tokens = re.findall(r"plasma cluster join (\S+) --systemd\n", done.output)
    assert [decode_token(token).ask for token in tokens] == [(f"{address}:7350",)] * 2
    assert running_supervisor(data / "server") != os.getpid()
    shown = invoke("cluster", "migration", "show", env={"PLASMA_SERVER_CONFIG": str(tmp_path / "server.toml")})
    assert "host stop  migrate" in shown.output
