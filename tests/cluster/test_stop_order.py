"""The decisions of a cluster shutdown, the systemd settings, and how an upgrade follows a resync."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from plasmacloud.cli.cluster.roles import read_server, unit_drop_in
from plasmacloud.cli.cluster.startup import parse_roles
from plasmacloud.cluster import systemd
from plasmacloud.cluster.supervisor.halt import Halt, Stage, read_halt, write_halt
from plasmacloud.cluster.supervisor.machine_state import MachineState, RoleReport
from plasmacloud.cluster.supervisor.policy import RoleState, Start, Stop, Supervision
from plasmacloud.cluster.supervisor.stop_rule import is_cluster_stop, needed_roles
from plasmacloud.cluster.systemd import packaged_unit_text, unit_text
from plasmacloud.operations.maintenance.machine import ResyncWatch
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.start_order import start_waves
from plasmacloud.vmc.model.storage_records import DiskServer, ResyncProgress

ROLES = ("store", "cluster", "pool", "host")


def running() -> Supervision:
    supervision = Supervision(dict.fromkeys(ROLES, 10.0))
    for name in ROLES:
        supervision.started(name, 0)
    return supervision


def stopped_now(supervision: Supervision) -> list[str]:
    names = []
    while isinstance(step := supervision.next_step(1), Stop):
        supervision.ended(step.role, 0, "", 1)
        names.append(step.role)
    return names


def peer(*roles: str, stopping: bool = True) -> MachineState:
    reports = tuple(RoleReport(name=name, state=RoleState.READY, pid=1) for name in roles)
    return MachineState(name="n2", supervisor=1, roles=reports, stopping=stopping)


def test_storage_waits_for_the_guests_of_stopping_machines_and_the_store_for_their_storage() -> None:
    supervision, order = running(), []
    supervision.stop()
    for other in (peer(*ROLES), peer("store", "pool"), peer("store")):
        supervision.needed = needed_roles([other, peer(*ROLES, stopping=False)])
        order.append(stopped_now(supervision))
    assert order == [["host"], ["pool", "cluster"], ["store"]]


def test_halted_roles_stay_stopped_while_the_machine_api_is_restarted() -> None:
    supervision, order = running(), []
    for stage in Stage:
        supervision.halted = [name for name in ROLES if stage.stops(name)]
        order.append(stopped_now(supervision))
    assert order == [[], ["host"], ["pool"], ["store"]]
    supervision.ended("cluster", 1, "", 2)
    assert supervision.next_step(1000) == Start("cluster")


def test_a_halt_does_not_outlive_its_supervisor(tmp_path: Path) -> None:
    write_halt(tmp_path, Halt(stage=Stage.STORE, machines={"n1": "url"}), 7)
    assert read_halt(tmp_path, 7).stage is Stage.STORE
    assert read_halt(tmp_path, 8) == Halt(machines={"n1": "url"})


def test_dependencies_come_before_priorities_and_cycles_do_not_block() -> None:
    vms = {"web": (9, "db"), "db": (0, "gone"), "dns": (5, ""), "x": (0, "y"), "y": (0, "x")}
    specs = [VmSpec(name=name, uuid="", image="", priority=p, after=(first,)) for name, (p, first) in vms.items()]
    assert [[spec.name for spec in wave] for wave in start_waves(specs)] == [["dns"], ["db"], ["web"], ["x", "y"]]


def test_a_resync_that_starts_over_makes_no_progress() -> None:
    watch = ResyncWatch()
    servers = [
        DiskServer(name="a", pool="p", address="", resyncs={"d": ResyncProgress(to="b", done_bytes=done)})
        for done in (1, 5, 5, 2, 6)
    ]
    assert [watch.has_advanced([server]) for server in servers] == [True, True, False, False, True]


def test_every_role_can_be_chosen() -> None:
    assert parse_roles("notify,network,store") == ("store", "network", "notify")


def test_every_unit_stops_before_the_ceph_daemons_of_its_machine() -> None:
    for text in (packaged_unit_text(), unit_text(["/bin/plasma"], "/data", stops_within_s=1)):
        (after,) = (line for line in text.splitlines() if line.startswith("After="))
        assert {"remote-fs-pre.target", "ceph.target"} <= set(after.split())


def test_the_unit_waits_for_all_drives_but_survives_their_loss(tmp_path: Path) -> None:
    (file := tmp_path / "server.toml").write_text(
        'name = "n1"\n[pool]\ndata-dir = "/mnt/pool"\n[objects]\ndata-dir = ["/mnt/a", "/mnt/my-b"]\n'
        '[backup]\nto = "/mnt/my-nas/plasma"\n'
    )
    lines = unit_drop_in(read_server(file)[1]).splitlines()
    assert [line for line in lines if line.startswith("Requires")] == ["RequiresMountsFor=/var/lib/plasma/server"]
    mounts = r"mnt-a.mount mnt-my\x2db.mount mnt-pool.mount mnt.mount"  # A dead backup share must not delay the boot.
    assert {f"Wants={mounts}", f"After={mounts}"} <= set(lines)


@pytest.mark.parametrize(("setting", "is_required"), [("bootstrap = true", True), ('join = ["n2:2379"]', False)])
def test_a_store_that_would_found_a_new_cluster_requires_its_drive(tmp_path: Path, setting, is_required) -> None:
    (file := tmp_path / "server.toml").write_text(f'name = "n1"\n[store]\ndata-dir = "/mnt/store"\n{setting}\n')
    assert ("RequiresMountsFor=/mnt/store" in unit_drop_in(read_server(file)[1])) == is_required


@pytest.mark.parametrize(("stopping", "expected"), [("a", False), ("aw", False), ("ab", True), ("abw", True)])
def test_replicas_are_held_when_both_servers_stop_whatever_the_witness_does(stopping, expected) -> None:
    assert is_cluster_stop({"a": ROLES, "b": ROLES, "w": ("store", "cluster")}, set(stopping)) == expected


def test_needrestart_leaves_the_unit_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if shutil.which("perl") is None:
        pytest.skip("needrestart's configuration is Perl, which is not installed")
    monkeypatch.setattr(systemd, "DIRECTORY", tmp_path)
    monkeypatch.setattr(systemd, "NEEDRESTART", tmp_path / "conf.d")
    assert [systemd.write_extras("[Unit]\n") for _ in range(2)] == [True, False]
    script = 'do $ARGV[0]; %rules = %{$nrconf{override_rc}}; print @rules{grep { "plasma.service" =~ $_ } keys %rules}'
    done = subprocess.run(["perl", "-e", script, os.fspath(tmp_path / "conf.d/plasma.conf")], capture_output=True)
    assert done.stdout == b"0"
