"""`plasma up --election`: a database that is kept, two servers that elect, all of it started again and stopped."""

import json
import os
import signal
import socket
from pathlib import Path
from typing import Any

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.cli.up.commands import TerminalReporter
from plasmacloud.local_cluster.election import PLAN_FILE, ElectionPlan, ElectionServices, load_election_plan
from plasmacloud.local_cluster.plan import new_plan, save_plan
from plasmacloud.postgres import find_usable
from reachable_directories import open_to_other_users
from support.up import Up, free_port_base, has_exited
from support.wait import wait_until


@pytest.fixture(autouse=True)
def needs_postgres() -> None:
    try:
        find_usable()
    except ConfigError as error:
        pytest.skip(f"no PostgreSQL can be run here: {error}")


def test_ports_follow_the_base_and_are_kept(tmp_path: Path) -> None:
    assert load_election_plan(tmp_path, None) == (ElectionPlan(15432, (8997, 8998)), False)
    assert load_election_plan(tmp_path, 12000) == (ElectionPlan(12030, (12031, 12032)), False)
    (tmp_path / PLAN_FILE).write_text('{"postgres_port": 1, "server_ports": [2, 3]}')
    assert load_election_plan(tmp_path, 12000) == (ElectionPlan(1, (2, 3)), True)
    (tmp_path / PLAN_FILE).write_text("{}")
    with pytest.raises(ConfigError, match="cannot read"):
        load_election_plan(tmp_path, None)


def test_a_taken_port_is_named_before_anything_starts(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        first, second = free_ports(2)
        (tmp_path / PLAN_FILE).write_text(json.dumps({"postgres_port": first, "server_ports": [second, port]}))
        with pytest.raises(ConfigError, match=f"port {port}, which election server e2 needs, is taken"):
            ElectionServices(tmp_path, None, TerminalReporter("table"))


def test_a_database_of_another_version_is_not_opened(tmp_path: Path) -> None:
    ports = free_ports(3)
    (tmp_path / PLAN_FILE).write_text(json.dumps({"postgres_port": ports[0], "server_ports": ports[1:]}))
    (tmp_path / "postgres").mkdir()
    (tmp_path / "postgres" / "PG_VERSION").write_text("9\n")
    with pytest.raises(ConfigError, match="which PostgreSQL 9 created"):
        ElectionServices(tmp_path, None, TerminalReporter("table"))


def _server_states(plasma, facts: dict[str, Any]) -> list[dict[str, Any]]:
    servers = [word for server in facts["servers"] for word in ("--server", server["url"])]
    result = plasma("ha", "status", *servers, "-o", "json")
    states = json.loads(result.stdout) if result.exit_code == 0 else []
    return states if any(state["role"] == "leader" for state in states) else []


def _pids(facts: dict[str, Any]) -> list[int]:
    return [facts["postgres"]["pid"], *(server["pid"] for server in facts["servers"])]


def _newest_epoch(plasma, facts: dict[str, Any]) -> int:
    return max((node["epoch_number"] or 0 for node in _server_states(plasma, facts)), default=0)


def _wait_for_epoch_after(plasma, facts: dict[str, Any], epoch: int) -> int:
    """Return the next healthy epoch. Its number is unknown, because a stall of the machine also causes an election."""
    return wait_until(lambda: (newest := _newest_epoch(plasma, facts)) > epoch and newest, f"an epoch after {epoch}")


@pytest.mark.slow
def test_the_election_survives_crashes_and_a_second_run(plasma, tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "postgres.new").mkdir()  # what a run that was killed while it made the database left
    (data / "postgres.new" / "half").touch()
    open_to_other_users(data)
    plan = new_plan(free_port_base())
    save_plan(plan, data)
    base = plan.nodes[0].client_port
    with Up(tmp_path, "--election", "--port-base", base) as up:
        first = up.ready()["election"]
        assert f"plasma ha status --server 127.0.0.1:{base + 31}" in up.messages
        states = wait_until(lambda: _server_states(plasma, first), "healthy election")
        (leader,) = [state["node_id"] for state in states if state["role"] == "leader"]
        (victim,) = [server for server in first["servers"] if server["name"] == leader]
        os.kill(victim["pid"], signal.SIGKILL)
        up.wait_for_message(f"{leader} was ended by SIGKILL; restarting")
        epoch = _wait_for_epoch_after(plasma, first, max(state["epoch_number"] or 0 for state in states))
        os.kill(first["postgres"]["pid"], signal.SIGKILL)
        up.wait_for_message("PostgreSQL was ended by SIGKILL; restarting")
        epoch = _wait_for_epoch_after(plasma, first, epoch)
        up.stop()
        assert "database system is shut down" in (data / "postgres.log").read_text()
        assert all(has_exited(pid) for pid in _pids(first))
        assert not (data / "postgres.new").exists()

    with Up(tmp_path, "--election") as up:
        second = up.ready()["election"]
        assert second["backend"] == first["backend"]
        assert wait_until(lambda: _newest_epoch(plasma, second), "leader") > epoch
        up.kill()
        wait_until(lambda: all(has_exited(pid) for pid in _pids(second)), "end of all processes")
