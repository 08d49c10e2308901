"""The output and exit codes of `plasma ha`, with real servers and with unreachable ones."""

import json
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from server_rig import ElectionServer, Rig, running_rig

from support.cli import Cli
from support.wait import DEADLINE_S, wait_until

TOKEN = "0123456789abcdef-secret"
ORDER = ("--operator", "ann", "--reason", "drill")


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    with running_rig(tmp_path_factory.mktemp("ha")) as rig:
        yield rig


@pytest.fixture
def pair(rig: Rig) -> Iterator[tuple[ElectionServer, ElectionServer]]:
    """Start two servers, and provide the leader and the follower."""
    before = len(rig.servers)
    yield rig.pair()
    rig.stop_servers(beyond=before)


@pytest.fixture(scope="module")
def shared_pair(rig: Rig) -> tuple[ElectionServer, ElectionServer]:
    """A leader and a follower for the tests that only read."""
    return rig.pair()


def servers(*nodes: ElectionServer) -> list[str]:
    return [word for node in nodes for word in ("--server", node.url)]


def wait_for_exit_code(code: int, plasma: Cli, *args: str):
    """Repeat a query until it exits with ``code``. The servers' own probes time out during a stall of the machine."""
    return wait_until(
        lambda: (result := plasma(*args)).exit_code == code and result,
        f"exit code {code}",
        explain=lambda: plasma(*args).output,
    )


@pytest.mark.extended
def test_status_lists_all_nodes(plasma: Cli, shared_pair: tuple[ElectionServer, ElectionServer]) -> None:
    leader, follower = shared_pair
    result = wait_for_exit_code(0, plasma, "ha", "status", *servers(leader, follower))
    lines = result.stdout.splitlines()
    assert lines[0].split() == ["NODE", "ROLE", "LEADER", "EPOCH", "SINCE", "QUORUM", "WRITES", "SERVER"]
    assert lines[1].split()[:4] == [leader.node, "leader", leader.node, "1.1"]
    assert lines[2].split()[:4] == [follower.node, "follower", leader.node, "1.1"]
    by_json = json.loads(plasma("ha", "status", *servers(leader), "-o", "json").stdout)
    assert by_json[0]["ok"] is True
    assert by_json[0]["leader_id"] == leader.node
    by_env = yaml.safe_load(
        plasma("-o", "yaml", "ha", "status", env={"PLASMA_HA_SERVER": f"{leader.url},{follower.url}"}).stdout
    )
    assert [row["node_id"] for row in by_env] == [leader.node, follower.node]
    partly = wait_for_exit_code(1, plasma, "ha", "status", *servers(leader), "--server", "127.0.0.1:1")
    assert "127.0.0.1:1: connection refused" in partly.stderr


def test_status_finds_the_nodes_in_a_configuration_file(
    plasma: Cli, shared_pair: tuple[ElectionServer, ElectionServer], tmp_path: Path
) -> None:
    file = tmp_path / "plasma.toml"
    file.write_text(f'[ha]\nserver = ["{shared_pair[0].url}", "{shared_pair[1].url}"]\n')
    result = plasma("--config", str(file), "ha", "status", "-o", "json")
    assert [row["server"] for row in json.loads(result.stdout)] == [shared_pair[0].url, shared_pair[1].url]


def test_quorum_status_reports_the_health_of_the_quorum(
    plasma: Cli, shared_pair: tuple[ElectionServer, ElectionServer]
) -> None:
    result = wait_for_exit_code(0, plasma, "ha", "quorum", "status", "--server", "127.0.0.1:1", *servers(*shared_pair))
    assert result.stdout.startswith("quorum: healthy, writes: yes, synchronous replicas: 0 of 0 required")
    assert "a write was committed" in result.stdout
    said = json.loads(
        wait_for_exit_code(0, plasma, "ha", "quorum", "status", *servers(*shared_pair), "-o", "json").stdout
    )
    assert said["quorum_health"] == "healthy"


def test_a_failover_finds_the_leader(plasma: Cli, pair: tuple[ElectionServer, ElectionServer]) -> None:
    leader, follower = pair
    result = plasma("ha", "failover", "trigger", *servers(follower, leader), *ORDER)
    assert result.exit_code == 0, result.stderr
    assert result.stdout.startswith(f"{leader.node} (epoch 1.1) -> {follower.node} (epoch 1.2) in ")
    wait_until(lambda: leader.status()["leader_id"] == follower.node, "both know")
    wait_until(lambda: follower.leads, "the new leader has taken over")
    refused = plasma("ha", "failover", "trigger", *servers(leader), *ORDER)
    assert refused.exit_code == 3
    assert f"--server {follower.url}" in refused.stderr
    forced = plasma("ha", "failover", "trigger", *servers(leader, follower), *ORDER, "-o", "json")
    assert json.loads(forced.stdout)["new_epoch"] == "1.3"


def test_a_split_brain_is_detected_recovered_and_released(
    plasma: Cli, pair: tuple[ElectionServer, ElectionServer]
) -> None:
    every = servers(*pair)
    assert plasma("ha", "split-brain", "detect", *every).stdout == "no split brain\n"
    strategy = ("ha", "split-brain", "recover", "--strategy")
    refused = plasma(*strategy, "promote-leader", *every, *ORDER)
    assert refused.exit_code == 3
    assert "no split brain was detected" in refused.stderr
    held = plasma(*strategy, "manual-reconcile", "--force", *every, *ORDER)
    assert held.exit_code == 0
    assert "there is no leader" in held.stderr
    wait_until(lambda: all(node.status()["held"] for node in pair), "it is seen")
    status = wait_for_exit_code(1, plasma, "ha", "status", *every)
    assert "elections are held off by ann: drill" in status.stderr
    released = plasma("ha", "split-brain", "release", *every, *ORDER)
    assert released.exit_code == 0
    assert "released on" in released.stdout
    assert plasma("ha", "split-brain", "release", *every, *ORDER).exit_code == 3


def test_a_detected_split_brain_exits_with_1(
    rig: Rig, plasma: Cli, pair: tuple[ElectionServer, ElectionServer]
) -> None:
    election = pair[0].status()["election"]
    rig.sql("UPDATE leadership_state SET holder_id = 'n9' WHERE election = $1 RETURNING 1", election)
    rig.sql("UPDATE leadership_state SET lock_pid = 1 WHERE election = $1 RETURNING 1", election)
    result = wait_for_exit_code(1, plasma, "ha", "split-brain", "detect", *servers(*pair))
    assert "holder-without-lock: " in result.stdout
    result = wait_for_exit_code(1, plasma, "ha", "split-brain", "detect", *servers(*pair), "-o", "json")
    assert json.loads(result.stdout)["detected"] is True


def test_a_token_is_read_from_the_flag_or_the_environment(rig: Rig, plasma: Cli, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(TOKEN)
    server = rig.server("n1", "--token-file", str(file), election="with-token")
    server.wait_ready()
    wait_until(lambda: server.leads, "it leads")
    without = plasma("ha", "failover", "trigger", *servers(server), *ORDER)
    assert without.exit_code == 3
    assert "--token-file" in without.stderr
    with_token = plasma("ha", "failover", "trigger", *servers(server), *ORDER, "--token-file", str(file))
    assert with_token.exit_code == 3
    assert "no other node of this election is alive" in with_token.stderr
    by_env = plasma("ha", "failover", "trigger", *servers(server), *ORDER, env={"PLASMA_HA_TOKEN_FILE": str(file)})
    assert "no other node of this election is alive" in by_env.stderr


@pytest.mark.parametrize(
    "command",
    [
        ("status",),
        ("quorum", "status"),
        ("failover", "trigger", *ORDER),
        ("split-brain", "detect"),
        ("split-brain", "release", *ORDER),
    ],
)
def test_an_unreachable_server_exits_with_5(plasma: Cli, command: tuple[str, ...]) -> None:
    result = plasma("ha", *command, "--server", "127.0.0.1:1")
    assert result.exit_code == 5
    assert "connection refused" in result.stderr


def test_invalid_arguments_are_refused(plasma: Cli, tmp_path: Path) -> None:
    assert plasma("ha", "failover", "trigger", "--operator", "ann").exit_code == 2
    assert plasma("ha", "split-brain", "recover", "--strategy", "hope", *ORDER).exit_code == 2
    assert plasma("ha", "status", "--server", "ftp://x").exit_code == 6
    assert plasma("ha", "status", "--server", "http://u:p@x").exit_code == 6
    assert plasma("ha", "status", "--token-file", str(tmp_path / "none")).exit_code == 6
    assert plasma("election", "serve").exit_code == 2


def test_an_unanswered_request_has_an_unknown_outcome(plasma: Cli) -> None:
    """The server claims to be the leader, reads the request, and closes the connection."""
    status = b'{"node_id": "n1", "role": "leader", "leader_id": "n1", "quorum_health": "healthy"}'
    head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(status)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)

        def serve() -> None:
            for _ in range(2):
                connection, _ = listener.accept()
                with connection:
                    connection.settimeout(DEADLINE_S)
                    if b"GET /v1/ha/status" in connection.recv(65_536):
                        connection.sendall(head + status)

        thread = threading.Thread(target=serve)
        thread.start()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        result = plasma("ha", "failover", "trigger", "--server", address, *ORDER)
        thread.join(DEADLINE_S)
    assert result.exit_code == 4
    assert "may have been executed" in result.stderr
