"""`plasma chainfire auth`, `user` and `role`, and ``--user`` of all commands, with ChainFire and with etcd."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from plasmacloud.base.errors import ExitCode
from support.cli import Cli


@pytest.fixture
def root(kv: Cli, tmp_path: Path) -> Iterator[list[str]]:
    """Users are on, for this test; the flags that make a command root's."""
    password = tmp_path / "root"
    password.write_text("root's: secret\n")
    as_root = ["--user", "root", "--password-file", str(password)]
    done = kv("chainfire", "auth", "enable", "--new-password-file", str(password))
    assert (done.exit_code, done.stdout) == (0, "authentication is enabled\n"), done.stderr
    try:
        yield as_root
    finally:
        assert kv(*as_root, "chainfire", "auth", "disable").stdout == "authentication is disabled\n"
        kv("chainfire", "user", "delete", "root")
        kv("chainfire", "role", "delete", "root")


def test_store_users_are_limited_to_the_permissions_of_their_roles(kv: Cli, root: list[str]) -> None:
    def run(*words: str, input: str | None = None) -> str:
        done = kv(*root, "chainfire", *words, input=input)
        assert done.exit_code == 0, done.stderr
        return done.stdout

    assert run("user", "add", "ann", "--new-password-file", "-", input="pw\n") == "user ann added\n"
    assert run("role", "add", "jobs") == "role jobs added\n"
    assert run("role", "grant", "jobs", "readwrite", "/jobs/", "--prefix") == "role jobs permits: readwrite /jobs/\n"
    run("role", "grant", "jobs", "read", "x", "z")
    run("role", "grant", "jobs", "write", "z", "--from-key")
    run("role", "grant", "jobs", "read", "", "--prefix")
    run("user", "grant", "ann", "jobs")
    assert run("role", "show", "jobs").splitlines()[1:] == [
        "read       all",
        "readwrite  /jobs/…",
        "read       x up to z",
        "write      z and all later keys",
    ]
    assert json.loads(run("role", "show", "jobs", "-o", "json"))[1] == {
        "access": "readwrite",
        "key": "/jobs/",
        "range_end": "/jobs0",
    }
    run("role", "revoke", "jobs", "", "--prefix")
    assert json.loads(run("user", "list", "-o", "json")) == [
        {"user": "ann", "roles": ["jobs"]},
        {"user": "root", "roles": ["root"]},
    ]
    assert kv("--user", "ann:pw", "kv", "put", "/jobs/1", "begun").exit_code == 0
    assert kv("kv", "get", "/jobs/1", "--user", "ann", env={"PLASMA_PASSWORD": "pw"}).exit_code == 0
    denied = kv("--user", "ann:pw", "kv", "put", "other", "1")
    assert (denied.exit_code, "permission denied" in denied.stderr) == (ExitCode.NOT_EXECUTED, True)
    assert kv("--user", "ann:pw", "chainfire", "user", "show", "ann").stdout == "ann: jobs\n"
    run("user", "passwd", "ann", "--new-password-file", "-", input="new\n")
    assert "invalid user ID or password" in kv("--user", "ann:pw", "kv", "get", "/jobs/1").stderr
    run("user", "revoke", "ann", "jobs")
    assert "permission denied" in kv("--user", "ann:new", "kv", "get", "/jobs/1").stderr
    assert "authentication is enabled" in run("auth", "status")
    run("user", "delete", "ann")
    run("role", "delete", "jobs")
    assert json.loads(run("role", "list", "-o", "json")) == ["root"]


def test_without_a_user_or_a_password_the_error_says_what_to_do(kv: Cli, root: list[str]) -> None:
    nobody = kv("kv", "get", "a")
    assert (nobody.exit_code, "--user" in nobody.stderr) == (ExitCode.NOT_EXECUTED, True)
    no_password = kv("--user", "ann", "kv", "get", "a")
    assert (no_password.exit_code, "--password-file" in no_password.stderr) == (ExitCode.CONFIG, True)
    assert kv(*root, "chainfire", "user", "add", "eve").exit_code == ExitCode.CONFIG
