"""`plasma up --vms` as users run it: three hosts, a VM that counts, and a plug that is pulled."""

import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cli_runner import Plasma
from test_up import TIMEOUT_S, Up, free_port_base, gone, running

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.guests.ticker import TickLog, find_flaws, read_disk
from plasmacloud.operations.local_cluster.vm_plan import SECOND_STORAGE, STORAGE, load_machines, programs, save_machines
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.vmc.qemu_programs import find_qemu
from served_cluster import http


def skip_unless_possible() -> None:
    try:
        find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    problem = machines_problem()
    if problem is not None:
        pytest.skip(problem)


def ready(up: Up, directory: Path) -> dict[str, Any]:
    """The JSON it prints when all machines are ready."""
    up.wait_told("Three hosts and their storage are ready")
    found: dict[str, Any] = json.loads((directory / "stdout").read_text())
    return found


def log_of(data: Path, storage: str = "storage") -> TickLog:
    """The ticks on the disk of the VM."""
    (disk,) = (data / storage / "pool" / "disks").glob("t1-*.raw")
    return read_disk(disk)


def ticks_of_boot(data: Path, boot: int) -> bool:
    """Whether the guest has ticked since it was started for the ``boot``-th time."""
    ring = log_of(data).ring
    return bool(ring) and ring[-1].boot == boot


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_vm_goes_on_when_its_host_loses_power_and_after_a_second_start(plasma: Plasma, tmp_path: Path) -> None:
    skip_unless_possible()
    data = tmp_path / "data"
    argv = [sys.executable, "-m", "plasmacloud", "up", "--vms", "--data-dir", str(data), "-o", "json"]
    argv += ["--ready-timeout", "2m"]

    with running([*argv, "--port-base", str(free_port_base())], tmp_path) as up:
        facts = ready(up, tmp_path)
        pids = {machine["name"]: machine["pid"] for machine in facts["machines"]}
        vm = vms_of(plasma, facts["endpoints"])
        launched = plasma("vm", "launch", "ticker", "t1", "--endpoints", facts["endpoints"], "--timeout", "20s")
        assert launched.exit_code == 0, launched.output
        up.wait_for(lambda: b"t1" in http(facts["page"])[1], "page with the VM")
        first = vm("t1")["host"]
        up.wait_for(lambda: ticks_of_boot(data, 1), "tick")

        os.kill(pids[first], signal.SIGKILL)
        up.wait_told(f"{first} lost power")
        up.wait_for(lambda: vm("t1")["host"] != first and ticks_of_boot(data, 2), "tick elsewhere")
        up.wait_told(f"{first} ready", times=2)
        assert find_flaws(log_of(data)) == ()

        up.wait_for(lambda: (vm("t1")["copies"] or {})["in_sync"], "second copy")
        os.kill(pids["storage"], signal.SIGKILL)
        up.wait_told("storage lost power")
        lost = log_of(data).ring[-1].counter
        up.wait_for(lambda: log_of(data, "storage2").ring[-1].counter > lost, "tick on the second copy")
        up.wait_told("storage ready", times=2)
        up.wait_for(lambda: (vm("t1")["copies"] or {})["in_sync"], "second copy again")
        assert find_flaws(log_of(data)) == ()
        assert ticks_of_boot(data, 2)

        up.child.send_signal(signal.SIGINT)
        assert up.child.wait(TIMEOUT_S) == 0
        up.wait_for(lambda: all(map(gone, pids.values())), "end of the machines")

    with running([*argv, "--sign-in"], tmp_path) as up:
        second = ready(up, tmp_path)
        assert second["endpoints"] == facts["endpoints"]
        assert http(facts["page"] + "/v1/vms")[0] == 401
        secret = second["sign_in_link"].removeprefix(facts["page"] + "/login#").encode()
        status, _, headers = http(facts["page"] + "/session/link", secret, {"Origin": facts["page"]})
        assert status == 204
        cookies = "; ".join(cookie.partition(";")[0] for cookie in headers.get_all("Set-Cookie"))
        assert b"t1" in http(facts["page"], headers={"Cookie": cookies})[1]
        (tmp_path / "password").write_text("eland-quartz-bobbin-41")
        first_user = ("iam", "init", "ann", "--new-password-file", str(tmp_path / "password"))
        assert plasma(*first_user, "--endpoints", facts["endpoints"], "--timeout", "20s").exit_code == 0
        up.wait_for(lambda: ticks_of_boot(data, 3), "tick after the second start")
        assert find_flaws(log_of(data)) == ()
        up.child.send_signal(signal.SIGTERM)
        assert up.child.wait(TIMEOUT_S) == 0


def vms_of(plasma: Plasma, endpoints: str) -> Callable[[str], dict[str, Any]]:
    def show(name: str) -> dict[str, Any]:
        shown = plasma("vm", "show", name, "--endpoints", endpoints, "-o", "json", "--timeout", "20s")
        assert shown.exit_code == 0, shown.output
        found: dict[str, Any] = json.loads(shown.stdout)
        return found

    return show


def test_what_is_missing_is_said_at_once(plasma: Plasma, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plasmacloud.operations.local_cluster.vm_hosts.machines_problem", lambda: "no user namespaces")
    monkeypatch.setattr("plasmacloud.operations.local_cluster.vm_hosts.find_qemu", lambda: "QEMU")
    refused = plasma("up", "--vms", "--data-dir", str(tmp_path / "data"))
    assert refused.exit_code == ExitCode.CONFIG
    assert "no user namespaces" in refused.output
    monkeypatch.undo()
    monkeypatch.setenv("PLASMA_QEMU", str(tmp_path))
    refused = plasma("up", "--vms", "--data-dir", str(tmp_path / "data"))
    assert refused.exit_code == ExitCode.CONFIG
    assert "apt-get install qemu-system-x86" in refused.output


@pytest.mark.parametrize("flag", ["--tls", "--election"])
def test_what_does_not_go_together_is_refused(plasma: Plasma, tmp_path: Path, flag: str) -> None:
    assert plasma("up", "--vms", flag, "--data-dir", str(tmp_path)).exit_code == ExitCode.USAGE


def test_a_directory_is_of_one_kind(plasma: Plasma, tmp_path: Path) -> None:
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


def test_ports_of_loopback_lead_to_the_machines(tmp_path: Path) -> None:
    plan, _ = load_machines(tmp_path, None)
    assert plan.endpoints == ("127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379")
    machines = ("h1", "h2", "h3", STORAGE, SECOND_STORAGE)
    addresses = {name: f"10.0.0.{number}" for number, name in enumerate(machines, 1)}
    told = programs(plan, addresses, tmp_path)
    assert [list(told[name]) for name in addresses] == [["store", "host"]] * 3 + [["pool"], ["copy"]]
    assert plan.services[SECOND_STORAGE] == {22381: 10810}
    assert plan.console == "127.0.0.1:32381"
    assert told[SECOND_STORAGE]["copy"][-2:] == ["--advertise-images", "127.0.0.1:22381"]
    everywhere = "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"
    for argv in (told["h2"]["host"], told[STORAGE]["pool"]):
        assert argv[argv.index("--endpoints") + 1] == everywhere
