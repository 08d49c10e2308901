"""`plasma chainfire recover` and `plasma chainfire snapshot …` on data directories and files."""

import json
import shlex
import socket
from pathlib import Path

import pytest
from survivor import SEGMENT_BYTES, make_survivor

from plasmacloud.base.errors import ExitCode
from plasmacloud.chainfire.recovery import read_owner
from plasmacloud.chainfire.state.state_meta import mark_of_state
from plasmacloud.raft_storage.log_copy import create_log
from plasmacloud.raft_storage.snapshot import write_snapshot
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal import Wal
from support.cli import Cli


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(create_log.__kwdefaults__, "segment_bytes", SEGMENT_BYTES)


@pytest.fixture
def survivor(tmp_path: Path) -> Path:
    make_survivor(tmp_path / "n1", saved=30, commit=40, last=55)
    return tmp_path / "n1"


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    cluster = make_survivor(tmp_path / "old", saved=30, commit=30, last=30)
    store = StateStore.open(tmp_path / "old" / "state")
    write_snapshot(
        store, tmp_path / "backup", cluster_id=cluster.cluster_id, describe=lambda meta: mark_of_state(dict(meta))
    )
    store.close()
    return tmp_path / "backup"


# --- recover ---------------------------------------------------------------------------------------------------------


def test_a_dry_run_shows_everything_and_changes_nothing(plasma: Cli, survivor: Path) -> None:
    before = (survivor / "member.json").read_bytes()
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), "--dry-run")
    assert result.exit_code == 0, result.output
    assert "index 55, term 3" in result.stdout
    assert "index 40" in result.stdout
    assert "n2 (" in result.stdout
    assert "15 entries after index 40 (15 with commands) may or may not have been acknowledged" in result.stderr
    assert "writes after index 55 that the lost members acknowledged without this one are lost" in result.stderr
    assert "dry run" in result.stderr
    assert (survivor / "member.json").read_bytes() == before
    body = json.loads(plasma("chainfire", "recover", "--data-dir", str(survivor), "--dry-run", "-o", "json").stdout)
    assert body["done"] is False
    assert body["found"]["last_index"] == 55
    assert len(body["commands"]) == 5


def test_recover_without_a_terminal_requires_yes(plasma: Cli, survivor: Path) -> None:
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), input="n1\n")
    assert result.exit_code == ExitCode.CONFIG
    assert "--yes" in result.stderr
    assert not (survivor / "state.new").exists()
    assert not list(survivor.glob("*.before-*"))


@pytest.mark.parametrize(("answer", "done"), [("n1\n", True), ("yes\n", False), ("", False)])
def test_recover_is_confirmed_by_typing_the_member_name(
    plasma: Cli, survivor: Path, monkeypatch: pytest.MonkeyPatch, answer: str, done: bool
) -> None:
    import click.testing

    monkeypatch.setattr(click.testing._NamedTextIOWrapper, "isatty", lambda _: True, raising=False)
    old = read_owner(survivor)
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), input=answer)
    assert (result.exit_code == 0) is done
    assert (read_owner(survivor) != old) is done


def test_recover_prints_the_next_command_and_is_idempotent(plasma: Cli, survivor: Path) -> None:
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), "--yes")
    assert result.exit_code == 0, result.output
    owner = read_owner(survivor)
    assert f"cluster {owner.cluster_id}" in result.stderr
    assert "plasma chainfire serve --name n1" in result.stdout
    assert "plasma chainfire member add n2 127.0.0.1:12" in result.stdout
    assert "wal.before-1" in result.stdout
    again = plasma("chainfire", "recover", "--data-dir", str(survivor), "--yes")
    assert again.exit_code == 0
    assert "nothing was changed" in again.stderr
    assert read_owner(survivor) == owner


def test_recover_prints_its_result_as_json(plasma: Cli, survivor: Path) -> None:
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), "--yes", "-o", "json")
    body = json.loads(result.stdout)
    owner = read_owner(survivor)
    assert body["done"] is True
    assert body["new_cluster"]["cluster_id"] == owner.cluster_id
    assert body["index"] == 55
    assert "state.before-1" in body["kept_aside"]


def test_recover_refuses_a_running_member_and_foreign_directories(plasma: Cli, survivor: Path, tmp_path: Path) -> None:
    wal = Wal.open(survivor / "wal", identity=read_owner(survivor).identity)
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), "--yes")
    assert result.exit_code == ExitCode.CONFIG
    assert "in use" in result.stderr
    wal.close()
    (tmp_path / "empty").mkdir()
    assert plasma("chainfire", "recover", "--data-dir", str(tmp_path / "empty")).exit_code == ExitCode.CONFIG


def test_recover_lists_the_members_that_it_probed(plasma: Cli, survivor: Path) -> None:
    result = plasma("chainfire", "recover", "--data-dir", str(survivor), "--dry-run")
    assert "probed n2  no answer at 127.0.0.1:12 within 1.50s" in result.stdout
    assert "probed n3  no answer at 127.0.0.1:13" in result.stdout
    body = json.loads(plasma("chainfire", "recover", "--data-dir", str(survivor), "--dry-run", "-o", "json").stdout)
    assert [(other["name"], other["alive"]) for other in body["others"]] == [("n2", False), ("n3", False)]


def test_recover_refuses_while_a_majority_could_serve(plasma: Cli, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as alive:
        members = f"n1=127.0.0.1:11,n2=127.0.0.1:{alive.getsockname()[1]},n3=127.0.0.1:13"
        make_survivor(tmp_path / "n1", saved=30, commit=40, last=55, members=members)
        before = (tmp_path / "n1" / "member.json").read_bytes()
        command = ("chainfire", "recover", "--data-dir", str(tmp_path / "n1"))
        refused = plasma(*command, "--yes")
        assert refused.exit_code == ExitCode.CONFIG
        assert "the majority is not lost: n2 answered, and with n1 that is a majority" in refused.stderr
        assert "start n1 normally" in refused.stderr
        assert "probed n2  a process is listening on its peer address" in refused.stdout
        shown = plasma(*command, "--dry-run")
        assert shown.exit_code == 0
        assert "would be refused" in shown.stderr
        assert (tmp_path / "n1" / "member.json").read_bytes() == before
        forced = plasma(*command, "--yes", "--force")
        assert forced.exit_code == 0, forced.output
        assert (tmp_path / "n1" / "member.json").read_bytes() != before


def test_recover_proceeds_if_only_one_other_member_of_five_answers(plasma: Cli, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as alive:
        port = alive.getsockname()[1]
        members = ",".join(f"n{n}=127.0.0.1:{port if n == 2 else 10 + n}" for n in range(1, 6))
        make_survivor(tmp_path / "n1", saved=30, commit=40, last=55, members=members)
        result = plasma("chainfire", "recover", "--data-dir", str(tmp_path / "n1"), "--yes")
        assert result.exit_code == 0, result.output
        assert "probed n2  a process is listening" in result.stdout


# --- snapshots -------------------------------------------------------------------------------------------------------


def test_snapshot_status_shows_revision_key_count_and_size(plasma: Cli, saved: Path) -> None:
    result = plasma("chainfire", "snapshot", "status", str(saved))
    assert result.exit_code == 0, result.output
    head, row = result.stdout.splitlines()
    assert head.split()[:3] == ["HASH", "REVISION", "TOTAL"]
    assert row.split()[1:3] == ["29", "28"]
    body = json.loads(plasma("chainfire", "snapshot", "status", str(saved), "-o", "json").stdout)
    assert (body["revision"], body["total_keys"], body["index"]) == (29, 28, 30)
    assert body["size_bytes"] == saved.stat().st_size


def test_a_damaged_snapshot_exits_7(plasma: Cli, saved: Path) -> None:
    data = bytearray(saved.read_bytes())
    data[len(data) // 2] ^= 1
    saved.write_bytes(data)
    result = plasma("chainfire", "snapshot", "status", str(saved))
    assert result.exit_code == ExitCode.STORAGE
    assert "snapshot" in result.stderr


def test_the_command_that_restore_prints_can_be_pasted(plasma: Cli, saved: Path, tmp_path: Path) -> None:
    directory = str(tmp_path / "new data; touch x")
    flags = ["--name", "a", "--cluster-token", "t 2", "-o", "json"]
    result = plasma("chainfire", "snapshot", "restore", str(saved), "--data-dir", directory, *flags)
    words = shlex.split(json.loads(result.stdout)["start"])
    assert words[words.index("--data-dir") + 1] == directory
    assert words[words.index("--cluster-token") + 1] == "t 2"


def test_snapshot_restore_says_how_to_start(plasma: Cli, saved: Path, tmp_path: Path) -> None:
    members = "a=127.0.0.1:31,b=127.0.0.1:32"
    flags = ("--initial-cluster", members, "--cluster-token", "fresh")
    ids = set()
    for name in "ab":
        directory = str(tmp_path / name)
        result = plasma("chainfire", "snapshot", "restore", str(saved), "--name", name, "--data-dir", directory, *flags)
        assert result.exit_code == 0, result.output
        assert f"--initial-cluster {members} --cluster-token fresh" in result.stdout
        ids.add(read_owner(tmp_path / name).cluster_id)
    assert len(ids) == 1
    bumped = ("--name", "a", "--data-dir", str(tmp_path / "bumped"), "--bump-revision", "1000", *flags)
    result = plasma("chainfire", "snapshot", "restore", str(saved), *bumped, "-o", "json")
    assert json.loads(result.stdout)["revision"] == 1029
    again = plasma("chainfire", "snapshot", "restore", str(saved), "--name", "a", "--data-dir", directory, *flags)
    assert again.exit_code == ExitCode.CONFIG
    assert "not empty" in again.stderr
