"""Which release a machine may run, and how its supervisor gets there."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import venv

import pytest

from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL, release_of
from plasmacloud.cluster.join.admission import PROTOCOL, JoinRequest, Refused, decide
from plasmacloud.cluster.leave import archive_config
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.records import TokenRecord
from plasmacloud.cluster.registration import Machine, keep_release_level
from plasmacloud.cluster.seen_level import read_seen_level, record_level
from plasmacloud.cluster.supervisor.forced_restart import restart_supervisor
from plasmacloud.cluster.supervisor.machine_state import OWN_LOCK, MachineState, write_state
from plasmacloud.cluster.supervisor.release_switch import ReleaseSwitch
from plasmacloud.cluster.supervisor.releases import Release, accept
from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, hold
from plasmacloud.control.cluster_level import HOLD_KEY, LEVEL_KEY
from plasmacloud.operations.maintenance.machine import NotNow
from plasmacloud.operations.maintenance.upgrade_path import check_path, require_path
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time


def release(path, version):
    """Return an environment that knows its version, but has no `plasma` command."""
    venv.create(path, symlinks=True)
    (packages,) = path.glob("lib/python*/site-packages")
    (packages / "plasmacloud").mkdir()
    (packages / "plasmacloud" / "__init__.py").write_text(f"__version__ = {version!r}")
    return Release(str(path))


@pytest.mark.parametrize(
    ("target", "level", "running", "reason"),
    [
        ("0.5.0", 4, "0.4.0", ""),
        ("0.4.0", 4, "0.5.0", ""),
        ("0.5.0", 5, "0.5.1", ""),
        ("0.4.0", 5, "0.5.0", "cannot go back to release 0.4.0: the cluster has release level 5"),
        ("0.5.0", 4, "0.3.0", r"n2 \(0.3.0\); upgrade all machines to release 0.4.0 first"),
        ("0.5.0", 4, "0.2.0", "to release 0.4.0 first"),
        ("0.6.0", 4, "0.5.0", "needs release level 5"),
        ("0.6.1", 4, "0.6.0", ""),
        ("0.4.0", 4, "0.6.0", "cannot go back to release 0.4.0"),
        ("0.6.0", 5, "0.7.0", "cannot go back to release 0.6.0"),
        ("0.6.0", 6, "0.7.0", ""),
        ("1.0.0", 8, "0.8.0", ""),
        ("1.8.0", 8, "0.8.0", "cannot run beside"),
    ],
)
def test_a_machine_switches_only_to_an_adjacent_release_at_or_above_the_level(target, level, running, reason):
    with pytest.raises(NotNow, match=reason) if reason else contextlib.nullcontext():
        check_path(target, level, {"n2": running})


@in_virtual_time
async def test_a_machine_does_not_go_back_when_a_restored_store_has_forgotten_the_level(tmp_path, monkeypatch):
    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", at_once)
    client, previous = VirtualClient({LEVEL_KEY: PREVIOUS_LEVEL, HOLD_KEY: b""}), release_of(PREVIOUS_LEVEL)
    machine = Machine(name="n1", url="", run_dir=tmp_path, pki=None)
    keeping = asyncio.create_task(keep_release_level(client, machine))
    await asyncio.sleep(100)
    await require_path(client, previous, tmp_path)
    for level in (LEVEL, PREVIOUS_LEVEL):
        client.write(LEVEL_KEY, level)
        await asyncio.sleep(100)
    keeping.cancel()
    assert read_seen_level(tmp_path) == LEVEL
    with pytest.raises(NotNow, match="cannot go back"):
        await require_path(client, previous, tmp_path)
    await require_path(client, release_of(LEVEL), tmp_path)


@in_virtual_time
async def test_a_machine_that_has_left_follows_the_level_of_its_next_cluster(tmp_path):
    machine = MachineConfig(name="n1", address="192.0.2.1", endpoints=(), data_dir=str(tmp_path))
    machine.run_dir.mkdir()
    record_level(machine.run_dir, LEVEL)
    for _ in range(2):  # An interrupted `cluster leave` is repeated.
        archive_config(machine, tmp_path / "server.toml")
    await require_path(VirtualClient({LEVEL_KEY: PREVIOUS_LEVEL}), release_of(PREVIOUS_LEVEL), machine.run_dir)


def test_the_previous_release_can_join_only_until_the_level_rises():
    asked = JoinRequest(protocol=PROTOCOL, secret="", name="n2", address="b", ports=(), proof="", now_s=0, request="")
    known = {"key": "k", "token": TokenRecord(), "machines": {}, "members": [], "now_s": 0}
    assert decide(asked, **known, level=4).name == "n2"
    with pytest.raises(Refused, match="release level 5"):
        decide(asked, **known, level=5)


@pytest.mark.parametrize(("version", "is_tried"), [("0.5.0", False), ("0.99.0", True), ("1.0.0", True)])
def test_an_outdated_command_cannot_put_an_earlier_release_on_trial(tmp_path, version, is_tried):
    with hold(tmp_path, TRIAL, release(tmp_path / "other", version).environment):
        assert ReleaseSwitch(tmp_path, tmp_path / "server.toml").wanted().on_trial == is_tried


def test_a_rollback_keeps_the_supervisor_if_the_release_rejects_the_configuration(tmp_path, monkeypatch):
    executed = []
    monkeypatch.setattr(ReleaseSwitch, "execute", executed.append)
    ReleaseSwitch(tmp_path, tmp_path / "server.toml").enter(release(tmp_path / "other", "0.5.0"))
    assert not executed


@pytest.mark.parametrize(
    ("unit", "ending"),
    [
        ("MainPID={} Restart=always KillMode=process", signal.SIGKILL),
        ("MainPID={} Restart=always KillMode=control-group", signal.SIGTERM),
        ("MainPID={} Restart=no KillMode=process", signal.SIGTERM),
        ("MainPID=0 Restart=always KillMode=process", signal.SIGTERM),
    ],
)
def test_a_hung_supervisor_is_killed_only_if_systemd_restarts_it(tmp_path, monkeypatch, unit, ending):
    idle = [sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen(idle, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as supervisor, hold(tmp_path, OWN_LOCK):
        supervisor.stdout.readline()
        write_state(tmp_path, MachineState(name="n1", supervisor=supervisor.pid))
        (tmp_path / "systemctl").write_text(f"#!/bin/sh\necho ActiveState=active {unit.format(supervisor.pid)}\n")
        (tmp_path / "systemctl").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path))
        assert restart_supervisor(tmp_path) == (ending == signal.SIGKILL)
        supervisor.terminate()
    assert supervisor.returncode == -ending


def test_a_machine_accepts_no_new_level_while_its_first_upgrade_rolls_back(tmp_path):
    machine = Machine(name="n1", url="", run_dir=tmp_path, pki=None)
    write_state(tmp_path, MachineState(name="n1", supervisor=1))
    assert machine.accepted_level() == LEVEL
    with hold(tmp_path, TRIAL, sys.prefix):
        write_state(tmp_path, MachineState(name="n1", supervisor=1, release=Release(sys.prefix, on_trial=True)))
        assert machine.accepted_level() == PREVIOUS_LEVEL
    assert machine.accepted_level() == PREVIOUS_LEVEL
    accept(tmp_path, Release(sys.prefix))
    assert machine.accepted_level() == LEVEL
