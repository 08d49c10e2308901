"""`plasma chainfire` against real clusters of three."""

import json

import pytest
import yaml

from plasmacloud.base.errors import ExitCode
from support.cli import Cli
from support.store import STEADY_TIMERS, ChainFire, Etcd, Store

DEAD = "127.0.0.1:1"


@pytest.fixture(
    scope="module",
    params=[(Etcd, ("--election-timeout", "5000")), (ChainFire, STEADY_TIMERS)],
    ids=["etcd", "chainfire"],
)
def shared_cluster(request, tmp_path_factory):
    """Start three members whose leader changes only on request."""
    kind, timers = request.param
    with kind(tmp_path_factory.mktemp("cluster"), members=3, flags=timers) as running:
        yield running


@pytest.fixture
def store(cluster: Store) -> Store:
    """Point `kv` at three members, so that the leader can move."""
    return cluster


def test_members_lists_each_member_with_its_role_and_addresses(kv: Cli, cluster: Store) -> None:
    members = json.loads(kv("chainfire", "members", "-o", "json").stdout)["members"]
    assert {member["name"] for member in members} == {"n1", "n2", "n3"}
    assert {url for member in members for url in member["client_urls"]} == {
        f"http://{endpoint}" for endpoint in cluster.endpoints
    }
    lines = kv("chainfire", "members").stdout.splitlines()
    assert lines[0].split()[:3] == ["ID", "NAME", "ROLE"]
    assert lines[0].split()[-2:] == ["PEERS", "CLIENTS"]
    assert sorted(line.split()[1] for line in lines[1:]) == ["n1", "n2", "n3"]
    assert {line.split()[2] for line in lines[1:]} == {"voter"}


def test_status_shows_the_role_of_every_endpoint(kv: Cli, cluster: Store) -> None:
    result = kv("chainfire", "status", "-o", "json")
    assert result.exit_code == 0
    rows = json.loads(result.stdout)
    assert [row["endpoint"] for row in rows] == cluster.endpoints
    assert sum(row["leader"] for row in rows) == 1
    [leader_id] = {row["leader_id"] for row in rows}
    assert [row["id"] for row in rows if row["leader"]] == [leader_id]
    assert {row["name"] for row in rows} == {"n1", "n2", "n3"}
    assert yaml.safe_load(kv("chainfire", "status", "-o", "yaml").stdout)[0]["ok"] is True
    table = kv("chainfire", "status").stdout
    assert table.splitlines()[0].startswith("ENDPOINT")
    assert table.count(" leader ") == 1
    assert table.count(" follower ") == 2


def test_status_all_discovers_the_members_from_one_endpoint(kv: Cli, cluster: Store) -> None:
    result = kv("chainfire", "status", "--all", "-o", "json", "--endpoints", cluster.endpoints[0])
    assert {row["endpoint"] for row in json.loads(result.stdout)} == set(cluster.endpoints)


def test_status_with_one_dead_endpoint_exits_1_and_names_it(kv: Cli, cluster: Store) -> None:
    endpoints = f"{cluster.endpoints[0]},{DEAD}"
    result = kv("chainfire", "status", "-o", "json", "--endpoints", endpoints)
    assert result.exit_code == ExitCode.FAILED
    good, dead = json.loads(result.stdout)
    assert good["ok"] is True
    assert dead["ok"] is False
    assert "connection refused" in dead["error"]
    table = kv("chainfire", "status", "--endpoints", endpoints)
    assert f"{DEAD} cannot be reached" in table.stderr
    assert "no answer" in table.stdout


def test_status_with_only_dead_endpoints_exits_5(kv: Cli) -> None:
    assert kv("chainfire", "status", "--endpoints", DEAD).exit_code == ExitCode.UNAVAILABLE


def test_move_leader_accepts_a_name_or_an_id(kv: Cli) -> None:
    def leader() -> tuple[str, str]:
        rows = json.loads(kv("chainfire", "status", "-o", "json").stdout)
        [found] = [(row["name"], row["id"]) for row in rows if row["leader"]]
        return found

    old_name, old_id = leader()
    target = next(name for name in ("n1", "n2", "n3") if name != old_name)
    moved = kv("chainfire", "move-leader", target, "-o", "json")
    assert moved.exit_code == 0, moved.output
    assert leader()[0] == target
    assert json.loads(moved.stdout) == {"old_leader": old_id, "leader": leader()[1]}

    assert "already the leader" in kv("chainfire", "move-leader", target).stdout
    assert kv("chainfire", "move-leader", old_id).exit_code == 0
    assert leader()[0] == old_name


def test_move_leader_to_an_unknown_member_exits_2_and_lists_the_members(kv: Cli) -> None:
    result = kv("chainfire", "move-leader", "n9")
    assert result.exit_code == ExitCode.USAGE
    assert "n1 (" in result.stderr
