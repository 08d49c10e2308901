"""`plasma up --vms` as users run it: three hosts, a VM that counts, and a plug that is pulled."""

import json
import math
import shutil
import signal
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.guests.ticker import TickLog, find_flaws, read_disk
from plasmacloud.local_cluster.vm_plan import choose_ports, cloud_plan, load_machines, save_machines
from plasmacloud.sandbox.cloud.installation import install
from plasmacloud.sandbox.cloud.plan import DEFAULT_ROLES
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD
from served_cluster import http
from support.cloud import cloud_timeout, require_namespaces, require_qemu
from support.up import Up, has_exited
from support.wait import DEADLINE_S, wait_until


def logs_of(data: Path) -> list[TickLog]:
    """The ticks on each replica of the VM's disk."""
    return [read_disk(disk) for disk in data.glob("h?/pool/disks/t1-*.raw")]


def has_no_flaws(data: Path) -> bool:
    return [find_flaws(log) for log in logs_of(data)] == [(), ()]


def ticks_of_boot(data: Path, boot: int) -> bool:
    """Whether the guest has ticked since it was started for the ``boot``-th time."""
    return any(log.ring and log.ring[-1].boot == boot for log in logs_of(data))


def promised_restart_s(up: Up, host: str) -> float:
    """How long after a power cut the host's VMs would restart, according to `plasma host what-if`."""
    (outlook,) = json.loads(up.plasma("host", "what-if", host, "-o", "json").stdout)["hosts"]
    return outlook["restart"]["after_s"] if outlook["restart"] else math.inf


def verdicts(data: Path) -> list[str]:
    """The lines in which a controller has declared a host lost."""
    logs = (log.read_text() for log in data.glob("h?/server/log/host.log"))
    return [line for log in logs for line in log.splitlines() if "host is lost" in line]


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
            lambda: [machine["state"] for machine in up.plasma.json("cluster", "members")] == ["ready"] * 3,
            "`plasma server` reports from every machine",
        )
        up.plasma.ok("vm", "create", "ticker", "t1")
        wait_until(lambda: b"t1" in http(facts["page"])[1], "page with the VM")
        first = vm("t1")["host"]
        wait_until(lambda: ticks_of_boot(data, 1) and (vm("t1")["copies"] or {}).get("in_sync"), "tick on two replicas")
        assert up.plasma.json("cluster", "failover", "show")["restart_delay_s"] == 15
        assert up.plasma.json("cluster", "store", "show")["automatic"]
        wait_until(lambda: promised_restart_s(up, first) < 15, "beacons of the host on two links")
        wait_until(lambda: any(data.glob("h?/backup/*")), "the backup role has run its job")

        up.cut_power(first)
        with up.paused():  # With the tests' long lease, the machine's reboot could otherwise precede the verdict.
            wait_until(lambda: verdicts(data), "verdict on the host")
        assert "redundant links fell silent" in verdicts(data)[0]
        wait_until(lambda: vm("t1")["host"] != first and ticks_of_boot(data, 2), "tick elsewhere")
        up.plasma.ok("vm", "snapshot", "create", "t1", "s1")
        up.wait_for_message(f"{first} ready", times=2)
        wait_until(lambda: (vm("t1")["copies"] or {})["in_sync"], "second copy again")
        wait_until(lambda: " ready " in up.plasma.ok("vm", "snapshot", "list", "t1"), "the server fetches the snapshot")
        assert has_no_flaws(data)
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
        assert has_no_flaws(data)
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


def generated_commands(directory):
    """Return the command line of each role of each machine."""
    plan, _ = load_machines(directory, None)
    ports = choose_ports(plan, directory)
    cloud = cloud_plan(plan, ports, lambda name, link: f"10.0.{link}.{1 + list(ports).index(name)}", directory)
    install(cloud, bootstrap=False)
    return {each.name: {role.name: role.argv for role in read_server(each.config)[1]} for each in cloud.machines}


def flag(argv, name):
    return argv[argv.index(name) + 1]


def test_the_hosts_have_two_links_and_the_roles_of_an_installed_machine(tmp_path: Path) -> None:
    plan, _ = load_machines(tmp_path, None)
    assert (plan.endpoints, plan.console) == (
        ("127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"),
        "127.0.0.1:32381",
    )
    commands = generated_commands(tmp_path)
    outside = {"identity", "console"}
    assert [set(roles) | outside for roles in commands.values()] == [{"cluster", *DEFAULT_ROLES}] * 3
    assert flag(commands["h2"]["cluster"], "--second-address") == "10.0.1.2"
    for role in ("host", "pool"):
        assert flag(commands["h2"][role], "--endpoints") == "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"


def test_a_directory_with_storage_machines_keeps_them_and_their_data_paths(tmp_path: Path) -> None:
    save_machines(load_machines(tmp_path, None)[0], tmp_path)
    (tmp_path / "storage" / "pool").mkdir(parents=True)
    commands = generated_commands(tmp_path)
    assert [name for name, roles in commands.items() if "pool" in roles] == ["storage", "storage2"]
    assert flag(commands["storage2"]["pool"], "--listen") == "10.0.0.5:10809"
    for machine, role in (("h2", "store"), ("h2", "host"), ("storage2", "pool")):
        assert flag(commands[machine][role], "--data-dir") == str(tmp_path / machine / role)
