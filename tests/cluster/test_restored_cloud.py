"""All machines are lost: a new one begins with a backup, and others come in under the names of those that were."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from plasmacloud.base.process import ManagedProcess, free_ports

PLASMA = (sys.executable, "-m", "plasmacloud")
ADDRESS = "127.61.0.1"
WITHIN_S = 90.0


def plasma(*words: str, **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*PLASMA, *words], env={**os.environ, **env}, capture_output=True, text=True, timeout=WITHIN_S
    )


def wait_for(log: Path, words: str, process: ManagedProcess) -> str:
    deadline = time.monotonic() + WITHIN_S
    while time.monotonic() < deadline and process.running:
        if log.exists() and re.search(words, text := log.read_text()):
            return text
        time.sleep(0.1)
    raise AssertionError(f"no {words!r} in\n{log.read_text()}")


@pytest.mark.extended
def test_a_cloud_begins_with_a_backup(tmp_path: Path) -> None:
    folder, old = tmp_path / "backups", tmp_path / "old"
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    listen = ("--listen-client", client, "--listen-peer", peer)
    lost = ManagedProcess(
        "lost",
        [*PLASMA, "chainfire", "serve", "--name", "n1", "--data-dir", str(old), *listen],
        log_path=tmp_path / "old.log",
    )
    lost.start()
    try:
        deadline = time.monotonic() + WITHIN_S
        while plasma("kv", "put", "greeting", "hello", PLASMA_ENDPOINTS=client).returncode:
            assert time.monotonic() < deadline, lost.log_path.read_text()
        machine = {"name": "n2", "address": ADDRESS, "key": "of its lost disk", "roles": ["host"]}
        plasma("kv", "put", "/plasmacloud/cluster/v1/machines/n2", json.dumps(machine), PLASMA_ENDPOINTS=client)
        taken = plasma("backup", "run", str(folder), PLASMA_ENDPOINTS=client)
        assert taken.returncode == 0, taken.stderr
    finally:
        lost.kill()

    config, log = tmp_path / "new" / "server.toml", tmp_path / "new.log"
    words = ["--name", "n1", "--address", ADDRESS, "--roles", "store", "--data-dir", str(tmp_path / "new" / "data")]
    command = [*PLASMA, "cluster", "init", *words, "--config", str(config), "--from-backup", str(folder)]
    new = ManagedProcess("new", command, log_path=log)
    new.start()
    try:
        wait_for(log, "The cloud runs on n1", new)
        here = {"PLASMA_SERVER_CONFIG": str(config)}
        assert plasma("kv", "get", "greeting", "--print-value-only", **here).stdout.strip() == "hello"
        machines = json.loads(plasma("cluster", "members", "-o", "json", **here).stdout)
        assert [machine["name"] for machine in machines] == ["n1"], "those that are lost may come in anew"
        assert machines[0]["status"]["closed"]
        wait_for(log, "The administrator is admin", new)
    finally:
        new.stop(30.0)
    assert new.returncode == 0, log.read_text()

    again = plasma(*command[len(PLASMA) :])
    assert (again.returncode, "nothing was restored" in again.stderr) == (6, True), again.stderr
