"""`plasma host drain`, `undrain` and `what-if`, as operators use them, on a real store."""

import json
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from running_plane import Plasma, RunningPlane

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import launch
from plasmacloud.cli.host.drain import _DrainWatcher
from plasmacloud.vmc.model.records import COPIES, SERVERS, encode_record
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.service.vms import read_inventory
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until, wait_until_async


def hosts(plasma: Plasma) -> dict[str, tuple[str, list[str]]]:
    """State and VMs of each."""
    found = json.loads(plasma("host", "list", "-o", "json").stdout)
    return {host["name"]: (host["state"], host["vms"]) for host in found}


def test_a_host_is_drained_and_undrained(plane: RunningPlane, plasma: Plasma, monkeypatch) -> None:
    def release_when_reported(watcher, name, text, say=_DrainWatcher._say):
        """The command reports only the states that it sees, so the first shutdown lasts until then."""
        say(watcher, name, text)
        if "is shutting down" in text:
            plane.do(lambda plane: plane.finish_shutdowns())

    monkeypatch.setattr(_DrainWatcher, "_say", release_when_reported)
    plane.plane.obstinate.add("a")
    for name, memory in (("a", "300MiB"), ("b", "300MiB"), ("c", "300MiB"), ("d", "100MiB")):
        assert plasma("vm", "create", "ticker", name, "--memory", memory).exit_code == ExitCode.OK
    assert hosts(plasma)["h1"] == ("ready", ["a", "d"])

    planned = plasma("host", "drain", "h1", "--dry-run")
    assert planned.exit_code == ExitCode.OK
    assert [line.split()[:2] for line in planned.stdout.splitlines()[1:]] == [["a", "h2"], ["d", "h3"]]
    assert "will be restarted, because they cannot migrate: a, d" in planned.stderr
    assert hosts(plasma)["h1"] == ("ready", ["a", "d"])

    drained = plasma("host", "drain", "h1", "--reason", "new memory")
    assert drained.exit_code == ExitCode.OK, drained.output
    assert [line.split() for line in drained.stdout.splitlines()[1:3]] == [["a", "h2"], ["d", "h3"]]
    assert "restarted instead of migrated: a, d" in drained.stdout
    assert drained.stdout.splitlines()[-1].startswith("h1 is drained after ")
    output = [line.split(maxsplit=1)[1] for line in drained.stderr.splitlines()]
    assert output[0] == "h1  draining; VMs to move: a, d"
    assert output[1] == "a  is shutting down on h1 to restart on h2"
    assert output[-1] == "d  runs on h3"
    assert hosts(plasma) == {"h1": ("drained", []), "h2": ("ready", ["a", "b"]), "h3": ("ready", ["c", "d"])}

    assert plasma("host", "undrain", "h1").stdout == "h1 accepts VMs again\n"
    assert plasma("host", "undrain", "h1").stdout == "h1 was not drained\n"
    assert hosts(plasma)["h1"] == ("ready", [])


def test_a_drain_reports_a_vm_that_left_before_the_request_was_answered(plane, plasma, monkeypatch):
    async def until_moved(client, *_):
        async def has_moved():
            return (await read_inventory(client)).vms["a"].owner.host == "h2"

        await wait_until_async(has_moved)

    monkeypatch.setattr("plasmacloud.vmc.service.hosts.record_request", until_moved)
    plasma.ok("vm", "create", "ticker", "a")
    drained = plasma("host", "drain", "h1")
    assert drained.stderr.splitlines()[0].endswith("h1  draining; VMs to move: a")
    assert "restarted instead of migrated: a" in drained.stdout


def test_bring_back_returns_only_the_vms_that_the_drain_moved(alike_plane: RunningPlane, plasma: Plasma) -> None:
    for name in ("a", "b", "c", "d", "e", "f", "g"):
        assert plasma("vm", "create", "ticker", name, "--memory", "100MiB").exit_code == ExitCode.OK
    assert hosts(plasma)["h1"] == ("ready", ["a", "d", "g"])
    assert plasma("vm", "migrate", "g", "--to", "h2").exit_code == ExitCode.OK  # before the drain
    assert plasma("host", "drain", "h1").exit_code == ExitCode.OK
    assert hosts(plasma)["h1"] == ("drained", [])
    where = json.loads(plasma("vm", "show", "d", "-o", "json").stdout)["host"]
    assert plasma("vm", "migrate", "d", "--to", "h2" if where == "h3" else "h3").exit_code == ExitCode.OK  # after it
    assert plasma("vm", "restart", "a").exit_code == ExitCode.OK

    back = plasma("host", "undrain", "h1", "--bring-back")
    assert (back.exit_code, back.stdout) == (ExitCode.OK, "h1 accepts VMs again\nVMs moved back: a\n"), back.stderr
    assert hosts(plasma)["h1"] == ("ready", ["a"])
    assert plasma("host", "undrain", "h1", "--bring-back").stdout == "h1 was not drained\nVMs moved back: none\n"


def test_vms_move_until_the_hosts_are_about_equally_full(alike_plane: RunningPlane, plasma: Plasma) -> None:
    for host in ("h2", "h3"):
        assert plasma("host", "drain", host).exit_code == ExitCode.OK
    for name in ("a", "b", "c", "d", "e", "f"):
        assert plasma("vm", "create", "ticker", name, "--memory", "100MiB").exit_code == ExitCode.OK
    for host in ("h2", "h3"):
        assert plasma("host", "undrain", host).exit_code == ExitCode.OK

    planned = plasma("host", "balance", "--dry-run", "-o", "json")
    assert planned.exit_code == ExitCode.OK, planned.output
    moves = {(move["name"], move["from"], move["to"]) for move in json.loads(planned.stdout)["moves"]}
    assert len(hosts(plasma)["h1"][1]) == 6, "nothing has moved"
    done = plasma("host", "balance")
    assert done.exit_code == ExitCode.OK, done.output
    now = hosts(plasma)
    assert {(name, "h1", host) for host in ("h2", "h3") for name in now[host][1]} == moves
    assert [len(vms) for _, vms in now.values()] == [2, 2, 2]
    assert json.loads(plasma("host", "balance", "-o", "json").stdout)["moved"] == {}


def test_vms_that_cannot_go_back_are_named(plane: RunningPlane, plasma: Plasma) -> None:
    for name in ("a", "b", "c", "d"):
        plasma("vm", "create", "ticker", name)
    assert plasma("host", "drain", "h1").exit_code == ExitCode.OK
    stayed = plasma("host", "undrain", "h1", "--bring-back")
    assert stayed.exit_code == ExitCode.INCOMPLETE
    assert stayed.stdout == "h1 accepts VMs again\nVMs moved back: none\n"
    for name in ("a", "d"):
        assert f"  {name} stays on h" in stayed.stderr
    assert hosts(plasma)["h1"] == ("ready", [])


def test_vms_that_fit_nowhere_else_stay_and_the_exit_code_says_so(plane: RunningPlane, plasma: Plasma) -> None:
    for name in ("a", "b", "c"):
        plasma("vm", "create", "ticker", name, "--memory", "900MiB")
    planned = plasma("host", "drain", "h1", "--dry-run", "-o", "json")
    assert planned.exit_code == ExitCode.INCOMPLETE
    why = "h2 has 124 of 1024 MiB free, 900 are needed; h3 has 124 of 1024 MiB free, 900 are needed"
    assert json.loads(planned.stdout) == {
        "name": "h1",
        "empty": False,
        "vms": [{"name": "a", "to": None, "why": why}],
        "restarts": [],
    }

    stayed = plasma("host", "drain", "h1")
    assert stayed.exit_code == ExitCode.INCOMPLETE
    assert f"a keeps running on h1: {why}" in stayed.stderr
    assert hosts(plasma)["h1"] == ("draining", ["a"])
    assert json.loads(plasma("vm", "show", "a", "-o", "json").stdout)["generation"] == 1
    again = json.loads(plasma("host", "drain", "h1", "-o", "json").stdout)
    assert (again["state"], again["staying"]) == ("draining", {"a": why})


def test_a_drain_is_incomplete_while_the_host_has_the_only_copy_of_a_disk(plane: RunningPlane, plasma: Plasma) -> None:
    plasma.ok("vm", "create", "ticker", "a", "--stopped")
    spec = plane.do(lambda plane: read_inventory(plane.client)).vms["a"].spec
    records = {
        f"{SERVERS}default/s1": DiskServer(name="s1", pool="default", address="", host="h1"),
        COPIES + spec.disk: Copies(vm="a", uuid=spec.uuid, pool="default", epoch=1, server="s1"),
    }
    for key, record in records.items():
        plane.do(lambda plane, key=key, record=record: plane.client.put(key, encode_record(record)))

    needed = plasma("host", "drain", "h1", "--keep-disks")
    assert (needed.exit_code, needed.stdout) == (ExitCode.INCOMPLETE, "")
    assert "h1 must stay powered on, because it has the only current copy of the disks of a" in needed.stderr
    again = plasma("host", "drain", "h1", "-o", "json")
    assert (again.exit_code, json.loads(again.stdout)["only_copies"]) == (ExitCode.INCOMPLETE, ["a"])
    assert plasma("host", "drain", "h2").exit_code == ExitCode.OK


def test_what_if_checks_the_loss_of_each_host(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "a", "--memory", "600MiB")
    yes = plasma("host", "what-if")
    assert (yes.exit_code, yes.stdout.splitlines()[-1]) == (ExitCode.OK, "any one of the hosts may die: yes")
    assert yes.stdout.splitlines()[1].split()[:3] == ["h1", "a", "h2"]

    plasma("vm", "create", "ticker", "b", "--memory", "600MiB")
    plasma("vm", "create", "ticker", "c", "--memory", "300MiB")
    plasma("vm", "create", "ticker", "d", "--memory", "200MiB", "--prefer-hosts", "h3")
    one = plasma("host", "what-if", "h3")
    assert (one.exit_code, one.stdout.splitlines()[-1]) == (ExitCode.OK, "h3 is safe to lose: yes")
    no = plasma("host", "what-if", "h1", "-o", "json")
    assert no.exit_code == ExitCode.FAILED
    told: dict[str, Any] = json.loads(no.stdout)
    assert told["may_die"] is False
    assert [(vm["name"], vm["to"]) for vm in told["hosts"][0]["vms"]] == [("a", None)]
    every = plasma("host", "what-if").stdout.splitlines()[-1]
    assert every == (
        "any one of the hosts may die: no, 1 VM of h1 would not fit on another host; "
        "1 VM of h2 would not fit on another host"
    )


def test_what_if_counts_the_vms_that_can_still_be_created(plane: RunningPlane, plasma: Plasma) -> None:
    asked = plasma("host", "what-if", "--add", "1cpu,400MiB")
    assert (asked.exit_code, asked.stdout.split()[10]) == (ExitCode.OK, "4"), asked.output
    assert asked.stdout.splitlines()[1].startswith("memory ends first: with one more, a new VM would fit on no other")
    for name in "abcd":
        plasma("vm", "create", "ticker", name, "--memory", "400MiB")
    assert plasma("host", "what-if").exit_code == ExitCode.OK
    full = plasma("host", "what-if", "--add", "1cpu,400MiB", "-o", "json")
    assert (full.exit_code, json.loads(full.stdout)["count"]) == (ExitCode.FAILED, 0)
    for size in ("4GiB", "0cpu,1GiB", "1cpu,lots", "1cpu,1GiB,disk=big"):
        assert plasma("host", "what-if", "--add", size).exit_code == ExitCode.USAGE
    assert "'fast' is offline" in plasma("host", "what-if", "--add", "1cpu,1GiB,pool=fast").stderr


def test_what_if_reports_a_lost_host_whose_vms_do_not_fit(plane: RunningPlane, plasma: Plasma) -> None:
    for name in ("a", "b", "c"):
        plasma("vm", "create", "ticker", name, "--memory", "900MiB")
    plane.do(lambda plane: plane.power_off("h3"))
    plane.do(lambda plane: plane.until(lambda now: now.hosts["h3"].lease is None))
    lost = plasma("host", "what-if", "h3")
    output = "h3 is lost, and its VMs can run elsewhere: no, 1 VM of h3 would not fit on another host"
    assert (lost.exit_code, lost.stdout.splitlines()[-1]) == (ExitCode.FAILED, output)
    assert "1 VM of h3 would not fit on another host" in plasma("host", "what-if").stdout


@pytest.mark.parametrize("command", [("drain",), ("drain", "--dry-run"), ("undrain",), ("what-if",)])
def test_an_unknown_host_is_reported_with_a_suggestion(
    plane: RunningPlane, plasma: Plasma, command: tuple[str, ...]
) -> None:
    result = plasma("host", *command, "h11")
    assert (result.exit_code, result.stdout) == (ExitCode.FAILED, "")
    assert "there is no host 'h11'\nhint: did you mean 'h1'?" in result.stderr


def while_draining(output: Path, act: Callable[[subprocess.Popen[bytes]], object]) -> tuple[int, list[str]]:
    """Do something while the command waits for the VM a; its exit code, and what it said."""
    argv = [*PLASMA, "host", "drain", "h1"]
    with output.open("wb") as file, launch(argv, stderr=file, start_new_session=True) as draining:
        try:
            wait_until(lambda: "VMs to move: a" in output.read_text(), "the drain begins", explain=output.read_text)
            act(draining)
            return draining.wait(DEADLINE_S), output.read_text().strip().splitlines()
        finally:
            draining.kill()


def test_a_drain_continues_after_its_command_ends(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    plasma("vm", "create", "ticker", "a")
    plane.plane.obstinate.add("a")
    late = plasma("host", "drain", "h1", "--within", "300ms")
    assert late.exit_code == ExitCode.FAILED
    assert "h1 is not empty after 300.0ms: a not moved yet" in late.stderr

    code, output = while_draining(tmp_path / "interrupted", lambda draining: draining.send_signal(signal.SIGINT))
    assert code == ExitCode.INTERRUPTED
    assert output[-1].startswith("the drain of h1 continues")
    code, output = while_draining(tmp_path / "undrained", lambda _: plasma("host", "undrain", "h1"))
    assert (code, output[-1]) == (ExitCode.FAILED, "error: the drain of h1 was cancelled by another request")

    plane.plane.obstinate.clear()
    assert plasma("host", "drain", "h1", "--reason", "new disks", "--within", "0").stdout == "h1: drain requested\n"
    plane.do(lambda plane: plane.until(lambda now: (owner := now.vms["a"].owner) is not None and owner.host == "h2"))


def test_only_a_lost_and_empty_host_can_be_removed(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "a")
    assert "h1 still has VMs: a" in plasma("host", "remove", "h1").stderr
    assert plasma("host", "drain", "h1").exit_code == ExitCode.OK
    refused = plasma("host", "remove", "h1")
    assert (refused.exit_code, "h1 is alive" in refused.stderr) == (ExitCode.NOT_EXECUTED, True)
    plane.do(lambda plane: plane.power_off("h1"))
    plane.do(lambda plane: plane.until(lambda now: now.hosts["h1"].lease is None))
    assert plasma("host", "remove", "h1").stdout == "h1 is removed\n"
    assert sorted(hosts(plasma)) == ["h2", "h3"]
    assert "there is no host 'h1'" in plasma("host", "remove", "h1").stderr


def test_a_vm_follows_the_tag_that_it_requires(alike_plane: RunningPlane, plasma: Plasma) -> None:
    launch_licensed = ("vm", "create", "ticker", "a", "--hosts", "tag:licensed")
    assert "matches no host" in plasma(*launch_licensed).stderr
    assert plasma("host", "set", "h3", "--tags", "licensed").stdout == "h3 has the tags licensed\n"
    assert plasma(*launch_licensed).exit_code == ExitCode.OK
    assert "h1 is not among its required hosts" in plasma("host", "what-if", "-o", "json").stdout
    assert plasma("vm", "set", "a", "--hosts", "", "--prefer-hosts", "h2").exit_code == ExitCode.OK
    assert json.loads(plasma("host", "balance", "-o", "json").stdout)["moved"] == {"a": "h2"}
