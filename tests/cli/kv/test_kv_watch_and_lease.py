"""`plasma kv watch` and `plasma kv lease` against real clusters."""

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import yaml

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import launch
from support.cli import PLASMA, Cli
from support.store import Store
from support.wait import DEADLINE_S


@contextmanager
def running(store: Store, *args: str) -> Iterator["subprocess.Popen[str]"]:
    """The command as a process; what it prints is read line by line."""
    argv = [*PLASMA, "--endpoints", store.address, *args]
    with launch(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def ctrl_c(process: "subprocess.Popen[str]") -> None:
    """Interrupt the command, which must exit quietly except for a newline after the terminal's ^C."""
    process.send_signal(signal.SIGINT)
    rest, errors = process.communicate(timeout=DEADLINE_S)
    assert (process.returncode, rest, errors) == (ExitCode.INTERRUPTED, "", "\n")


def lines(process: "subprocess.Popen[str]", count: int) -> list[str]:
    assert process.stdout is not None
    return [process.stdout.readline().rstrip("\n") for _ in range(count)]


def put(kv: Cli, key: str, value: str, *args: str) -> int:
    return int(json.loads(kv("kv", "put", key, value, *args, "-o", "json").stdout)["header"]["revision"])


def test_watch_prints_puts_and_deletes_with_their_previous_values(kv: Cli, store: Store) -> None:
    first = put(kv, "w1/a", "1")
    with running(store, "kv", "watch", "--prefix", "w1/", "--from-revision", str(first), "--prev-kv") as watch:
        assert lines(watch, 1) == [f"{first}  put     w1/a  1"]
        second = put(kv, "w1/a", "2")
        kv("kv", "del", "w1/a")
        assert lines(watch, 2) == [f"{second}  put     w1/a  2  (was 1)", f"{second + 1}  delete  w1/a  (was 2)"]
        ctrl_c(watch)


def test_watch_prints_a_line_of_json_for_each_revision(kv: Cli, store: Store) -> None:
    kv("kv", "txn", input="\nput w2/a 1\nput w2/b 2\n\n")
    revision = put(kv, "w2/c", "3") - 1
    with running(store, "kv", "watch", "--prefix", "w2/", "--from-revision", str(revision), "-o", "json") as watch:
        both, one = map(json.loads, lines(watch, 2))
        assert both["revision"] == revision
        assert [(event["event"], event["key"], event["value"]) for event in both["events"]] == [
            ("put", "w2/a", "1"),
            ("put", "w2/b", "2"),
        ]
        assert one["revision"] == revision + 1
        ctrl_c(watch)


def test_watch_ends_after_count_revisions(kv: Cli) -> None:
    first = put(kv, "w4", "1")
    put(kv, "w4", "2")
    result = kv("kv", "watch", "w4", "--from-revision", str(first), "--count", "1")
    assert (result.exit_code, result.stdout) == (ExitCode.OK, f"{first}  put     w4  1\n")


def test_watching_a_compacted_revision_reports_the_oldest_available_one(kv: Cli, store: Store) -> None:
    put(kv, "w3", "1")
    newest = put(kv, "w3", "2")
    kv("kv", "compact", str(newest))
    result = kv("kv", "watch", "w3", "--from-revision", "1")
    assert result.exit_code == ExitCode.NOT_EXECUTED
    assert f"the oldest available is {newest}" in result.stderr


def test_a_leased_key_is_listed_with_its_lease_and_deleted_with_it(kv: Cli) -> None:
    granted = kv("kv", "lease", "grant", "60s").stdout.strip()
    put(kv, "l1/key", "here", "--lease", granted)
    shown = yaml.safe_load(kv("kv", "lease", "show", granted, "-o", "yaml").stdout)
    assert (shown["id"], shown["granted_ttl_s"], shown["keys"]) == (granted, 60, ["l1/key"])
    assert "l1/key" in kv("kv", "lease", "show", granted).stdout
    assert granted in kv("kv", "lease", "list").stdout
    assert kv("kv", "lease", "keep-alive", granted, "--once").stdout == f"renewed {granted} for 60 s\n"

    assert kv("kv", "lease", "revoke", granted).stdout == f"revoked {granted}\n"
    assert kv("kv", "get", "l1/key").exit_code == ExitCode.FAILED
    for command in ("show", "revoke", "keep-alive"):
        result = kv("kv", "lease", command, granted)
        assert (result.exit_code, result.stdout) == (ExitCode.NOT_EXECUTED, "")
        assert "lease" in result.stderr


def test_keep_alive_renews_the_lease_until_ctrl_c(kv: Cli, store: Store) -> None:
    granted = kv("kv", "lease", "grant", "12s").stdout.strip()
    with running(store, "kv", "lease", "keep-alive", granted) as keeping:
        assert lines(keeping, 2) == [f"renewed {granted} for 12 s"] * 2
        ctrl_c(keeping)
    kv("kv", "lease", "revoke", granted)


def test_invalid_arguments_are_explained(plasma: Cli) -> None:
    for args, message in (
        (("watch", ""), "KEY must not be empty"),
        (("watch", "a", "b", "--prefix"), "are mutually exclusive"),
        (("lease", "grant", "60"), "with a unit"),
        (("lease", "show", "xyz"), "is not a lease ID"),
    ):
        result = plasma("kv", *args)
        assert result.exit_code == ExitCode.USAGE
        assert message in result.stderr
