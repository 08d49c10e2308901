"""The question before a deletion, and commands for several VMs."""

import json
import os
import pty
import subprocess
import sys
from unittest.mock import AsyncMock

import click.testing
import pytest

from plasmacloud.client import Client, SyncClient
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.records import VMS, VmSpec, Volume, encode_record
from support.wait import DEADLINE_S


@pytest.fixture
def wanted(kv, store):
    """Store four stopped VMs, and return a function that lists the requested state of each."""
    settings = {"web": {"after": ("db",)}, "db": {"ip": ("192.0.2.7/24",)}, "erp@shop": {}, "test": {"tags": ()}}
    with SyncClient([store.address]) as client:
        for number, (name, own) in enumerate(settings.items()):
            uuid = f"{number}0000000-0000-4000-8000-000000000000"
            spec = VmSpec(
                name=name, uuid=uuid, image="ticker", running=False, disk_bytes=1 << 30, **{"tags": ("prod",), **own}
            )
            client.put(VMS + name, encode_record(spec))
        yield lambda: {vm["name"]: vm["wanted"] for vm in kv.json("vm", "list")}
        client.delete("/plasmacloud/", prefix=True)


@pytest.mark.parametrize(("typed", "flags", "asks"), [(True, [], True), (True, ["--yes"], False), (False, [], False)])
def test_a_deletion_asks_only_a_person(kv, wanted, monkeypatch, typed, flags, asks):
    monkeypatch.setattr("plasmacloud.cli.common.confirmation.seems_typed", lambda: typed)
    result = kv("vm", "delete", "test", "--no-wait", *flags, input="n\n")
    assert ("deletes the VM test with the disks root (1.0 GiB). You can undo" in result.stderr) == asks
    assert wanted().get("test") == ("stopped" if asks else None)
    if not asks:
        assert "test " in kv.ok("trash", "list")
        assert kv.json("trash", "restore", "test", "--as", "back")["vm"] == "back"
        kv.ok("vm", "delete", "back", "--yes")
        kv.ok("trash", "purge", "back", "--yes")
        assert "no entry 'back'" in kv.fails("trash", "restore", "back")


@pytest.mark.usefixtures("wanted")
@pytest.mark.parametrize(
    ("seed", "change", "renamed"),
    [
        ("seed", ["--hardware", "5"], "/dev/vdc to /dev/vdb"),
        ("", ["--guest-user", "ann"], "/dev/vdb to /dev/vdc"),
        ("", ["--disk-bus", "sata"], "/dev/vdb to /dev/vda"),
    ],
)
def test_a_person_can_decline_a_change_that_renames_disks(kv, store, monkeypatch, seed, change, renamed):
    disk = {"devices": Devices(disks=(Disk(volume="data", slot=0),)), "volumes": (Volume(name="data", size_bytes=512),)}
    spec = VmSpec(name="old", uuid="ab" * 16, image="ticker", running=False, hardware=4, cloud_init=seed, **disk)
    monkeypatch.setattr("plasmacloud.cli.common.confirmation.seems_typed", lambda: True)
    with SyncClient([store.address]) as client:
        client.put(VMS + "old", record := encode_record(spec))
        declined = kv("vm", "set", "old", *change, input="n\n")
        assert (declined.exit_code != 0, renamed in declined.stderr) == (True, True)
        assert client.get(VMS + "old").first.value == record
        accepted = kv("vm", "set", "old", *change, "--yes")
        assert (accepted.exit_code, accepted.stderr.count(renamed)) == (0, 1), accepted.stderr
        assert client.get(VMS + "old").first.value != record


@pytest.mark.parametrize(
    ("typed", "flags", "answer", "is_reset"),
    [
        (True, [], "n", False),
        (True, [], "y", True),
        (True, ["--yes"], "n", True),
        (False, [], "y", False),
        (False, ["--yes"], "n", True),
    ],
)
def test_a_file_resets_what_it_omits_only_with_consent(
    kv, wanted, monkeypatch, tmp_path, typed, flags, answer, is_reset
):
    monkeypatch.setattr("plasmacloud.cli.common.confirmation.seems_typed", lambda: typed)
    text = '[vm.test]\nimage = "ticker"\nrunning = false\npriority = 7\n[vm.web]\nimage = "ticker"\nrunning = false\n'
    (file := tmp_path / "vms.toml").write_text(text)
    assert [step["resets"] for step in kv.json("vm", "apply", file, "--dry-run")] == [[], ["after"]]
    result = kv("vm", "apply", file, *flags, input=f"{answer}\n")
    assert ("omits: after of web" in result.stderr, result.exit_code == 0) == (not flags, is_reset), result.stderr
    now = kv.json("vm", "show", "web")["after"], kv.json("vm", "show", "test")["priority"]
    assert now == (([], 7) if is_reset else (["db"], 0))


@pytest.mark.usefixtures("wanted")
@pytest.mark.parametrize("typed", [True, False])
def test_pruning_asks_by_the_same_rule(kv, monkeypatch, tmp_path, typed):
    monkeypatch.setattr(click.testing._NamedTextIOWrapper, "isatty", lambda _: True, raising=False)
    monkeypatch.setattr("plasmacloud.cli.common.confirmation.seems_typed", lambda: typed)
    assert ("Continue?" in kv("backup", "prune", tmp_path, input="n\n").stderr) == typed


@pytest.fixture
def old_samples(monkeypatch):
    preview = "plasmacloud.operations.api.administration.flaredb_routes.describe_deletion"
    monkeypatch.setattr(preview, AsyncMock(return_value="7 samples"))


@pytest.mark.usefixtures("wanted", "old_samples")
@pytest.mark.parametrize(
    ("terminal", "flags", "answer", "is_changed"),
    [(True, [], "n", False), (True, [], "y", True), (False, [], "y", False), (False, ["--yes"], "n", True)],
)
def test_a_retention_that_deletes_needs_consent_also_in_a_script(kv, monkeypatch, terminal, flags, answer, is_changed):
    kv.ok("flaredb", "tenant", "create", "shop")
    monkeypatch.setattr(click.testing._NamedTextIOWrapper, "isatty", lambda _: terminal, raising=False)
    result = kv("flaredb", "tenant", "set", "shop", "--retention", "1d", *flags, input=f"{answer}\n")
    assert "this change deletes 7 samples" in result.stderr
    (shop,) = (it for it in kv.json("flaredb", "tenant", "list") if it["name"] == "shop")
    assert (result.exit_code == 0, bool(shop["retention_ms"])) == (is_changed, is_changed)


@pytest.mark.usefixtures("wanted", "old_samples")
def test_a_command_that_connects_twice_reads_a_piped_password_once(kv, monkeypatch):
    kv.ok("flaredb", "tenant", "create", "piped")
    logins = []

    def connect(*endpoints, user, **options):
        logins.append(user)
        return Client(*endpoints, **options)

    monkeypatch.setattr("plasmacloud.client.Client", connect)
    login = "--user", "ann", "--password-file", "-"
    kv.ok(*login, "flaredb", "tenant", "set", "piped", "--retention", "1d", "--yes", input="secret\n")
    assert logins == [("ann", "secret")] * 2


@pytest.mark.parametrize("job_control", [True, False])
def test_a_script_that_has_a_terminal_is_not_taken_for_a_person(job_control):
    probe = "from plasmacloud.cli.common.confirmation import seems_typed; print(seems_typed())"
    shell = ["setsid", "--wait", "--ctty", "bash", "--norc", "-ic" if job_control else "-c", '"$@"; true', "bash"]
    ours, terminal = pty.openpty()
    try:
        argv = [*shell, sys.executable, "-c", probe]
        output = subprocess.check_output(argv, stdin=terminal, stderr=terminal, text=True, timeout=DEADLINE_S)
    finally:
        os.close(ours)
        os.close(terminal)
    assert output.strip() == str(job_control)


def test_a_tag_selects_the_vms_of_one_project_in_start_order(kv, wanted):
    assert [vm["name"] for vm in kv.json("vm", "start", "--tag", "prod", "--no-wait")] == ["db", "web"]
    assert wanted() == {"db": "running", "web": "running", "erp@shop": "stopped", "test": "stopped"}
    assert "192.0.2.7 " in kv.ok("vm", "list", "--addresses")


def test_a_wrong_selection_changes_nothing(kv, wanted):
    assert "did you mean 'web'" in kv.fails("vm", "start", "db", "wbe", exit_code=1)
    kv.fails("vm", "start", "--tag", "none", exit_code=1)
    kv.fails("vm", "start", exit_code=2)
    kv.fails("vm", "start", "db", "--tag", "prod", exit_code=2)
    assert set(wanted().values()) == {"stopped"}


def test_a_refusal_for_one_vm_does_not_stop_the_others(kv, wanted):
    kv.ok("vm", "start", "db", "--no-wait")
    result = kv("vm", "restart", "test", "db", "--no-wait", "-o", "json")
    assert result.exit_code == 9
    assert {vm["name"]: vm.get("error") for vm in json.loads(result.stdout)} == {"db": None, "test": "test is stopped"}
