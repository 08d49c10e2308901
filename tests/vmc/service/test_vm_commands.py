"""`plasma vm` and `plasma host list`, as people use them, on a real store."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest
from running_plane import Plasma, RunningPlane

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import launch
from plasmacloud.vmc.model import records
from plasmacloud.vmc.service.vm_state import state_of
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until


def vm(plasma: Plasma, name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(plasma("vm", "show", name, "-o", "json").stdout)
    return found


def test_a_vm_is_launched_managed_and_deleted_from_the_command_line(plane: RunningPlane, plasma: Plasma) -> None:
    launched = plasma("vm", "create", "ticker", "web1", "--memory", "128MiB")
    assert launched.exit_code == ExitCode.OK
    assert launched.stdout.startswith("web1 is running on h1 after ")
    assert "runs on h1" in launched.stderr
    (listed,) = json.loads(plasma("vm", "list", "-o", "json").stdout)
    assert (listed["name"], listed["state"], listed["host"], listed["memory_mib"]) == ("web1", "running", "h1", 128)

    stopped = plasma("vm", "stop", "web1", "-o", "json")
    assert json.loads(stopped.stdout)["state"] == "stopped"
    assert plasma("vm", "start", "web1").stdout.startswith("web1 is running on ")
    assert vm(plasma, "web1")["generation"] == 2

    refused = plasma("vm", "delete", "web1")
    assert refused.exit_code == ExitCode.NOT_EXECUTED
    assert "web1 is running, and its disk would be deleted with it" in refused.stderr
    assert plasma("vm", "delete", "web1", "--force").stdout.startswith("web1 is deleted after ")
    assert json.loads(plasma("vm", "list", "-o", "json").stdout) == []


def test_vm_show_reports_the_host_the_reason_and_the_failover_timings(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1")
    plane.do(lambda plane: plane.power_off("h1"))
    plane.do(lambda plane: plane.until(lambda now: now.vms["web1"].owner is not None and _on(now, "web1") == "h2"))
    moved = vm(plasma, "web1")
    assert (moved["state"], moved["host"], moved["generation"]) == ("running", "h2", 2)
    assert moved["why"].startswith("host lost; h2 would be ")
    move = moved["moves"][-1]
    assert (move["cause"], move["from"], move["to"], move["proof"]) == ("host lost", "h1", "h2", "export")
    assert move["closed"] == [records.export_name("web1", moved["uuid"], 1)]
    assert set(move["seconds"]) == {"place", "fence", "start", "boot", "still", "whole"}
    assert all(seconds >= 0 for seconds in move["seconds"].values() if seconds is not None)

    lines = [line.split() for line in plasma("vm", "show", "web1").stdout.splitlines()]
    assert ["placement", "host", "lost;", "h2", "would", "be", "6%", "full;"] in [line[:8] for line in lines]
    assert [line[3:-6] for line in lines[-2:]] == [
        ["host", "lost", "h1", "h2", "export"],
        ["launched", "-", "h1", "export"],
    ]


def test_a_refused_live_migration_keeps_the_vm_in_place_and_says_why(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1")
    refused = plasma("vm", "migrate", "web1", "--to", "h2")
    assert refused.exit_code == ExitCode.FAILED
    assert "web1 stays on h1: h2 emulates with QEMU 7.3, h1 with 7.2" in refused.stderr
    shown = vm(plasma, "web1")
    assert (shown["state"], shown["generation"]) == ("running", 1)
    assert "did you mean 'h3'?" in plasma("vm", "migrate", "web1", "--to", "h33").stderr
    assert "web1 is not migrating" in plasma("vm", "migrate", "web1", "--cancel").stderr
    plasma("vm", "stop", "web1")
    assert "only a running VM can migrate" in plasma("vm", "migrate", "web1").stderr


def test_unprotected_vms_are_reported_immediately(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    for name in ("a", "b"):
        assert "must not die" not in plasma("vm", "create", "ticker", name, "--memory", "600MiB").stderr
    assert vm(plasma, "a")["protected"] is True
    assert "protected   yes" in plasma("vm", "show", "a").stdout

    output = (
        "h1 must not die now: a would not fit on another host. The same applies to h2 and h3 "
        "(see `plasma host what-if`)"
    )
    for arguments in (("--no-wait",), ()):
        launched = plasma("vm", "create", "ticker", "c", "--memory", "600MiB", *arguments)
        assert (launched.exit_code, launched.stderr.splitlines()[-1]) == (ExitCode.OK, output)
        assert plasma("vm", "delete", "c", "--force").exit_code == ExitCode.OK
    file = tmp_path / "vms.toml"
    file.write_text('[vm.c]\nimage = "ticker"\nmemory = "300MiB"\n')
    (note,) = plasma("vm", "apply", str(file)).stderr.splitlines()
    assert note.startswith("c gets hardware version 1")  # The scripted hosts support no other.
    wait_until(lambda: vm(plasma, "c")["state"] == "running", "c has a host")
    assert plasma("vm", "set", "c", "--memory", "600MiB").stderr == f"{output}\n"

    why = "h2 has 424 of 1024 MiB free, 600 are needed; h3 has 424 of 1024 MiB free, 600 are needed"
    assert f"protected   no: {why}" in plasma("vm", "show", "a").stdout
    assert [(each["protected"], each["unprotected_why"]) for each in [vm(plasma, "a")]] == [(False, why)]
    header, *rows = (line.split() for line in plasma("vm", "list").stdout.splitlines())
    assert {row[0]: row[header.index("PROTECTED")] for row in rows} == {"a": "no", "b": "no", "c": "no"}


def test_host_list_shows_state_and_resource_usage(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1", "--cpus", "2")
    plane.do(lambda plane: plane.power_off("h3"))
    plane.do(lambda plane: plane.until(lambda now: now.hosts["h3"].lease is None))

    hosts = json.loads(plasma("host", "list", "-o", "json").stdout)
    assert [(host["name"], host["state"], host["vms"]) for host in hosts] == [
        ("h1", "ready", ["web1"]),
        ("h2", "ready", []),
        ("h3", "lost", []),
    ]
    assert plasma("host", "list").stdout.splitlines()[1].split("  ") == [
        "h1", "", "ready", "", "1", "2 of 4", "64.0 MiB of 1.0 GiB", "tcg", "", "", "", "", "7.2"
    ]  # fmt: skip


def test_host_show_lists_capabilities_and_failover_targets(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1", "--cpus", "2")
    shown = json.loads(plasma("host", "show", "h1", "-o", "json").stdout)
    assert (shown["state"], shown["accelerator"], shown["vms"]) == ("ready", "tcg", ["web1"])
    assert [(each["name"], each["to"]) for each in shown["if_it_died"]] == [("web1", "h2")]
    lines = plasma("host", "show", "h1").stdout.splitlines()
    assert {"CPUs        2 of 4", "memory      64.0 MiB of 1.0 GiB", "VMs         web1"} <= set(lines)
    assert lines[-1].split()[:2] == ["web1", "h2"]
    assert "did you mean 'h3'?" in plasma("host", "show", "h33").stderr


def test_vm_export_reproduces_the_applied_file(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    written = (
        '[vm.db]\nimage = "ticker"\nmemory = "1GiB"\ndisk = "2GB"\nrunning = false\npriority = 50\nhardware = 2\n\n'
        '[vm.web]\nimage = "ticker"\ncpus = 2\nmemory = "100MiB"\nafter = ["db"]\nspread = "front"\nhardware = 1\n'
    )
    assert plasma("vm", "export").stdout == "[vm]\n"
    (tmp_path / "vms.toml").write_text(written)
    assert plasma("vm", "apply", str(tmp_path / "vms.toml")).exit_code == ExitCode.OK
    assert plasma("vm", "export").stdout == written
    (tmp_path / "vms.yaml").write_text(plasma("vm", "export", "web", "-o", "yaml").stdout)
    assert plasma("vm", "apply", str(tmp_path / "vms.yaml")).stdout == "web: is as described\n"
    assert "did you mean 'web'?" in plasma("vm", "export", "wep").stderr


@pytest.mark.parametrize(("output", "file"), [("table", "vms.toml"), ("yaml", "vms.yaml")])
def test_vm_export_includes_cloud_init_only_on_request(
    plane: RunningPlane, plasma: Plasma, tmp_path: Path, output: str, file: str
) -> None:
    key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43
    (user_data := tmp_path / "user-data").write_text("#cloud-config\npackages: [nginx]\n")
    (password := tmp_path / "password").write_text("secret")
    login = ("--ssh-key", key, "--guest-user=ann", f"--guest-password-file={password}", f"--cloud-init={user_data}")
    assert plasma("vm", "create", "ticker", "web", "--stopped", "--no-wait", *login).exit_code == ExitCode.OK
    assert key not in plasma("vm", "export").stdout

    export = ("vm", "export", "-o", output, f"--cloud-init-dir={tmp_path}/seeds")
    (tmp_path / file).write_text(exported := plasma(*export).stdout)
    assert key in exported
    assert (tmp_path / "seeds/web/user-data").read_text() == user_data.read_text()
    assert (tmp_path / "seeds/web").stat().st_mode & 0o077 == 0
    assert plasma("vm", "apply", str(tmp_path / file)).stdout == "web: is as described\n"
    assert "File exists" in plasma(*export).stderr


def _on(inventory: Any, name: str) -> str:
    owner = inventory.vms[name].owner
    return str(owner.host) if owner.phase is records.Phase.RUNNING else ""


def test_a_vm_that_fits_nowhere_reports_what_each_host_lacks(plane: RunningPlane, plasma: Plasma) -> None:
    assert "no host is large enough" in plasma("vm", "create", "ticker", "big", "--memory", "5GiB").stderr
    plasma("vm", "create", "ticker", "big", "--memory", "5GiB", "--stopped")
    late = plasma("vm", "start", "big", "--within", "300ms")
    assert late.exit_code == ExitCode.FAILED
    wait_until(lambda: vm(plasma, "big")["state"] == "waiting", "the controller has tried to place the VM")
    late = plasma("vm", "start", "big", "--within", "300ms")
    assert late.exit_code == ExitCode.FAILED
    assert "error: big is still waiting (no host has capacity for 1 CPU and 5120 MiB) after 300.0ms" in late.stderr
    assert "not placed  h1 has 1024 of 1024 MiB free, 5120 are needed; h2 has" in plasma("vm", "show", "big").stdout
    assert plasma("vm", "delete", "big").exit_code == ExitCode.OK


def test_ctrl_c_reports_that_the_request_continues(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    output = tmp_path / "output"
    plasma("vm", "create", "ticker", "big", "--memory", "5GiB", "--stopped")
    argv = [*PLASMA, "vm", "start", "big"]
    with output.open("wb") as file, launch(argv, stderr=file, start_new_session=True) as launching:
        try:
            wait_until(lambda: "is waiting: no host has capacity" in output.read_text(), explain=output.read_text)
        finally:
            launching.send_signal(signal.SIGINT)
            launching.wait(DEADLINE_S)
    assert launching.returncode == ExitCode.INTERRUPTED
    assert "the request for big continues in the background; see `plasma vm show big`" in output.read_text()


def test_vm_list_filters_by_host(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1")
    assert [vm["name"] for vm in json.loads(plasma("vm", "list", "--host", "h1", "-o", "json").stdout)] == ["web1"]
    assert json.loads(plasma("vm", "list", "--host", "h2", "-o", "json").stdout) == []
    assert "there is no host 'h33'" in plasma("vm", "list", "--host", "h33").stderr


def test_a_vm_can_be_launched_stopped_and_started_later(plane: RunningPlane, plasma: Plasma) -> None:
    assert plasma("vm", "create", "ticker", "later", "--stopped").stdout == "later: requested\n"
    assert vm(plasma, "later")["state"] == "stopped"
    assert plasma("vm", "start", "later", "--no-wait").stdout == "later: requested\n"
    assert plasma("vm", "start", "later").stdout.startswith("later is running on h1 after ")


def test_a_vm_is_paused_wherever_it_runs_until_it_is_resumed(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1")
    assert plasma("vm", "pause", "web1").stdout.startswith("web1 is paused on h1 after ")
    shown = vm(plasma, "web1")
    assert (shown["state"], shown["wanted"], shown["reason"]) == ("paused", "paused", "paused by the user")

    assert plasma("host", "drain", "h1").exit_code == ExitCode.OK, "it leaves its host, as any other"
    plane.do(lambda plane: plane.until(lambda now: state_of(now.vms["web1"], now) == "paused"))
    assert vm(plasma, "web1")["host"] == "h2"
    assert plasma("vm", "resume", "web1").stdout.startswith("web1 is running on h2 after ")

    assert plasma("vm", "pause", "web1").stdout.startswith("web1 is paused on h2 after ")
    assert plasma("vm", "restart", "web1").stdout.startswith("web1 is running on h2 after ")
    plasma("vm", "pause", "web1")
    assert plasma("vm", "stop", "web1").stdout.startswith("web1 is stopped after ")
    refused = plasma("vm", "pause", "web1")
    assert (refused.exit_code, "error: web1 is stopped" in refused.stderr) == (ExitCode.NOT_EXECUTED, True)
    assert plasma("vm", "start", "web1").stdout.startswith("web1 is running on ")
    plasma("vm", "pause", "web1")
    assert plasma("vm", "delete", "web1", "--force").stdout.startswith("web1 is deleted after ")


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (
            ("create", "tiker", "new"),
            ExitCode.NOT_EXECUTED,
            "the pool 'default' has no image 'tiker'\nhint: available: t",
        ),
        (
            ("create", "ticker", "new", "--pool", "x"),
            ExitCode.NOT_EXECUTED,
            "'x' is offline or does not exist\nhint: online pools: def",
        ),
        (("create", "ticker", "web1"), ExitCode.NOT_EXECUTED, "VM 'web1' already exists"),
        (("create", "ticker", "We b"), ExitCode.USAGE, "'We b' is not a valid VM name"),
        (("create", "ticker", "../x"), ExitCode.USAGE, "'../x' is not a valid VM name"),
        (("create", "ticker", "x", "--memory", "7"), ExitCode.USAGE, "'7' is not a size"),
        (("stop", "web"), ExitCode.FAILED, "there is no VM 'web'\nhint: did you mean 'web1'?"),
        (("show", "else"), ExitCode.FAILED, "there is no VM 'else'\nhint: see `plasma vm list`"),
        (("destroy", "--now", "web1"), ExitCode.USAGE, "hint: `plasma vm stop --force NAME` powers a VM off"),
    ],
)
def test_an_impossible_request_fails_with_its_reason_and_exit_code(
    plane: RunningPlane, plasma: Plasma, arguments: tuple[str, ...], code: ExitCode, says: str
) -> None:
    plasma("vm", "create", "ticker", "web1", "--stopped")
    result = plasma("vm", *arguments)
    assert says in result.stderr
    assert (result.exit_code, result.stdout) == (code, "")


def test_control_characters_from_the_store_do_not_reach_the_terminal(plane: RunningPlane, plasma: Plasma) -> None:
    evil = "\x1b]0;owned\x07\x9b2J"
    spec = records.VmSpec(name=f"x{evil}", uuid="u", image=evil, running=False)
    plane.do(lambda plane: plane.client.put(records.VMS + spec.name, records.encode_record(spec)))
    for arguments in (("vm", "list"), ("vm", "show", spec.name)):
        shown = plasma(*arguments).stdout
        assert "\\x1b]0;owned\\x07" in shown
        assert not any(char in shown for char in "\x1b\x07\x9b")


def test_watch_prints_the_events_of_a_failover(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    plasma("vm", "create", "ticker", "web1")
    output = tmp_path / "output"
    argv = [*PLASMA, "vm", "list", "--watch"]
    with output.open("wb") as file, launch(argv, stdout=file, start_new_session=True) as watching:
        try:
            wait_until(lambda: "web1  running" in output.read_text(), explain=output.read_text)
            plane.do(lambda plane: plane.pause_pool())  # The command prints only the states that it sees.
            plane.do(lambda plane: plane.power_off("h1"))
            wait_until(lambda: "goes to h2" in output.read_text(), explain=output.read_text)
            plane.do(lambda plane: plane.resume_pool())
            wait_until(lambda: "runs on h2" in output.read_text(), explain=output.read_text)
        finally:
            watching.send_signal(signal.SIGINT)
            watching.wait(DEADLINE_S)
    lines = [line.split(maxsplit=1)[1] for line in output.read_text().splitlines()[2:]]
    assert lines[0] == "host  h1            has lost its lease"
    assert lines[1] == "vm    web1          host lost: generation 2 goes to h2"
    assert lines[-1] == "vm    web1          runs on h2"
    assert watching.returncode == ExitCode.INTERRUPTED


def test_vm_apply_launches_and_updates_the_vms_of_a_file(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    text = '[vm.web1]\nimage = "ticker"\nafter = ["db1"]\n[vm.db1]\nimage = "ticker"\npriority = 5\n'
    file.write_bytes(text.encode("utf-16"))
    assert plasma("vm", "apply", str(file), "--dry-run").stdout == "db1: would be launched\nweb1: would be launched\n"
    assert json.loads(plasma("vm", "list", "-o", "json").stdout) == []
    assert plasma("vm", "apply", str(file)).stdout == "db1: launched\nweb1: launched\n"
    assert plasma("vm", "apply", str(file)).stdout == "db1: is as described\nweb1: is as described\n"
    assert plasma("vm", "start", "web1").stdout.startswith("web1 is running on ")

    file.write_text(text + 'memory = "128MiB"\n')
    changed = plasma("vm", "apply", str(file)).stdout.splitlines()
    assert changed[0] == "db1: changed (memory_mib 64 -> 128); in effect after `plasma vm restart db1`"
    before = vm(plasma, "db1")
    assert plasma("vm", "restart", "db1").stdout.startswith(f"db1 is running on {before['host']} after ")
    after = vm(plasma, "db1")
    assert (after["generation"], after["moves"][-1]["cause"]) == (before["generation"] + 1, "restarted")


def test_vm_set_changes_the_given_settings_and_refuses_invalid_ones(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1", "--stopped")
    plasma("vm", "create", "ticker", "db1", "--stopped")
    assert (
        plasma("vm", "set", "web1", "--memory", "1GiB", "--after", "db1", "--spread", "web").stdout == "web1: changed\n"
    )
    now = vm(plasma, "web1")
    assert (now["memory_mib"], now["after"], now["spread"], now["priority"]) == (1024, ["db1"], "web", 0)
    assert "scheduling  after db1; spread group 'web'" in plasma("vm", "show", "web1").stdout
    assert vm(plasma, "db1")["after"] == []
    output = json.loads(plasma("vm", "set", "web1", "--no-after", "--priority", "7", "-o", "json").stdout)
    assert (output["after"], output["priority"], output["spread"]) == ([], 7, "web")

    assert plasma("vm", "set", "web1").exit_code == ExitCode.USAGE
    refused = plasma("vm", "set", "web1", "--after", "db2")
    assert (refused.exit_code, "did you mean 'db1'?" in refused.stderr) == (ExitCode.FAILED, True)
    assert "web1 is stopped" in plasma("vm", "restart", "web1").stderr
