"""`plasma up --vms` as users run it: three hosts, a VM that counts, and a plug that is pulled."""

import shutil
import signal
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.guests.ticker import TickLog, find_flaws, read_disk
from plasmacloud.local_cluster.vm_plan import (
    SECOND_STORAGE,
    STORAGE,
    cloud_plan,
    load_machines,
    save_machines,
)
from plasmacloud.sandbox.cloud.installation import install
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD
from served_cluster import http
from support.cloud import cloud_timeout, require_namespaces, require_qemu
from support.up import Up, has_exited
from support.wait import DEADLINE_S, wait_until


def log_of(data: Path, storage: str = "storage") -> TickLog:
    """The ticks on the disk of the VM."""
    (disk,) = (data / storage / "pool" / "disks").glob("t1-*.raw")
    return read_disk(disk)


def ticks_of_boot(data: Path, boot: int) -> bool:
    """Whether the guest has ticked since it was started for the ``boot``-th time."""
    ring = log_of(data).ring
    return bool(ring) and ring[-1].boot == boot


@cloud_timeout
def test_a_vm_survives_power_cuts_and_a_second_run(plasma, tmp_path: Path) -> None:
    require_qemu()
    require_namespaces()
    data = tmp_path / "data"

    def vm(name):
        return up.plasma.json("vm", "show", name)

    with Up(tmp_path, "--vms") as up:
        facts = up.ready()
        pids = {machine["name"]: machine["pid"] for machine in facts["machines"]}
        wait_until(
            lambda: [machine["state"] for machine in up.plasma.json("cluster", "members")] == ["ready"] * 5,
            "`plasma server` reports from every machine",
        )
        up.plasma.ok("vm", "create", "ticker", "t1")
        wait_until(lambda: b"t1" in http(facts["page"])[1], "page with the VM")
        first = vm("t1")["host"]
        wait_until(lambda: any(data.glob("storage/pool/disks/t1-*.raw")) and ticks_of_boot(data, 1), "tick")

        up.cut_power(first)
        wait_until(lambda: vm("t1")["host"] != first and ticks_of_boot(data, 2), "tick elsewhere")
        up.wait_for_message(f"{first} ready", times=2)
        assert find_flaws(log_of(data)) == ()

        wait_until(lambda: (vm("t1")["copies"] or {})["in_sync"], "second copy")
        up.cut_power("storage")
        lost = log_of(data).ring[-1].counter
        wait_until(lambda: log_of(data, "storage2").ring[-1].counter > lost, "tick on the second copy")
        up.plasma.ok("vm", "snapshot", "create", "t1", "s1")
        up.wait_for_message("storage ready", times=2)
        wait_until(lambda: (vm("t1")["copies"] or {})["in_sync"], "second copy again")
        wait_until(lambda: " ready " in up.plasma.ok("vm", "snapshot", "list", "t1"), "the server fetches the snapshot")
        assert find_flaws(log_of(data)) == ()
        assert ticks_of_boot(data, 2)

        up.stop()
        wait_until(lambda: all(map(has_exited, pids.values())), "end of the machines")

    for name in pids:  # Up to 0.3.0, a data directory had only the folders of the roles.
        shutil.rmtree(data / name / "etc")
        shutil.rmtree(data / name / "server")

    with Up(tmp_path, "--vms", "--sign-in") as up:
        second = up.ready()
        assert second["endpoints"] == facts["endpoints"]
        assert not up.plasma("kv", "get", REPLICA_HOLD).stdout
        assert http(facts["page"] + "/v1/vms")[0] == 401
        secret = second["sign_in_link"].removeprefix(facts["page"] + "/login#").encode()
        status, _, headers = http(facts["page"] + "/session/link", secret, {"Origin": facts["page"]})
        assert status == 204
        cookies = "; ".join(cookie.partition(";")[0] for cookie in headers.get_all("Set-Cookie"))
        assert b"t1" in http(facts["page"], headers={"Cookie": cookies})[1]
        (tmp_path / "password").write_text("eland-quartz-bobbin-41")
        first_user = ("iam", "init", "ann", "--new-password-file", str(tmp_path / "password"))
        assert plasma(*first_user, "--endpoints", facts["endpoints"], "--timeout", "20s").exit_code == 0
        wait_until(lambda: ticks_of_boot(data, 3), "tick after the second start")
        assert find_flaws(log_of(data)) == ()
        up.stop(signal.SIGTERM)


@cloud_timeout
def test_a_role_that_rejects_its_configuration_fails_the_start_with_its_log(tmp_path, monkeypatch):
    require_qemu()
    require_namespaces()
    monkeypatch.setenv("PLASMA_CHAINFIRE_SERVE_QUOTA_BACKEND_BYTES", "plenty")
    with Up(tmp_path, "--vms") as up:
        up.wait_for_message("cannot run:")
        assert up.process.wait(DEADLINE_S) == ExitCode.FAILED
        assert "plenty" in up.messages


def test_missing_namespaces_or_qemu_are_reported_before_the_start(
    plasma, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plasmacloud.local_cluster.vm_hosts.machines_problem", lambda: "no user namespaces")
    monkeypatch.setattr("plasmacloud.local_cluster.vm_hosts.find_qemu", lambda: "QEMU")
    refused = plasma("up", "--vms", "--data-dir", str(tmp_path / "data"))
    assert refused.exit_code == ExitCode.CONFIG
    assert "no user namespaces" in refused.output
    monkeypatch.undo()
    monkeypatch.setenv("PLASMA_QEMU", str(tmp_path))
    refused = plasma("up", "--vms", "--data-dir", str(tmp_path / "data"))
    assert refused.exit_code == ExitCode.CONFIG
    assert "apt-get install qemu-system-x86" in refused.output


@pytest.mark.parametrize("flag", ["--tls", "--election"])
def test_incompatible_flags_are_refused(plasma, tmp_path: Path, flag: str) -> None:
    assert plasma("up", "--vms", flag, "--data-dir", str(tmp_path)).exit_code == ExitCode.USAGE


def test_a_data_directory_cannot_switch_to_or_from_vms(plasma, tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text("{}")
    with pytest.raises(ConfigError, match="has no virtual machines"):
        load_machines(tmp_path, None)
    (tmp_path / "cluster.json").unlink()
    plan, existed = load_machines(tmp_path, 12000)
    assert not existed
    save_machines(plan, tmp_path)
    assert load_machines(tmp_path, None) == (plan, True)
    refused = plasma("up", "--data-dir", str(tmp_path))
    assert refused.exit_code == ExitCode.CONFIG
    assert "add --vms" in refused.output


def test_the_generated_configuration_keeps_the_ports_and_data_paths(tmp_path: Path) -> None:
    plan, _ = load_machines(tmp_path, None)
    assert plan.endpoints == ("127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379")
    machines = ("h1", "h2", "h3", STORAGE, SECOND_STORAGE)
    addresses = {name: f"10.0.0.{number}" for number, name in enumerate(machines, 1)}
    cloud = cloud_plan(plan, addresses, dict.fromkeys(machines, 12345), tmp_path)
    install(cloud, bootstrap=False)
    commands = {each.name: {role.name: role.argv for role in read_server(each.config)[1]} for each in cloud.machines}

    def flag(machine, role, name):
        argv = commands[machine][role]
        return argv[argv.index(name) + 1]

    assert [list(commands[name]) for name in machines] == [["store", "cluster", "host"]] * 3 + [["cluster", "pool"]] * 2
    assert plan.services[SECOND_STORAGE] == {22381: 10810}
    assert plan.console == "127.0.0.1:32381"
    assert flag(SECOND_STORAGE, "pool", "--advertise-images") == "127.0.0.1:22381"
    for machine, role in (("h2", "host"), (STORAGE, "pool")):
        assert flag(machine, role, "--endpoints") == "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"
    for machine, role in (("h2", "store"), ("h2", "host"), (SECOND_STORAGE, "pool")):
        assert flag(machine, role, "--data-dir") == str(tmp_path / machine / role), "where 0.3.0 kept the data"
