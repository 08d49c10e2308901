"""What released versions promise: stored data opens whole, programs run, and nothing that they call is gone."""

import contextlib
import importlib
import json
import os
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import limited_users
import pytest
import surface
from archives import DATA, unpack
from components import COMPONENTS
from components.common import Cloud, forget_settings, last_logs
from core import KINDS
from user_machine import Machine

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.postgres import find_binaries
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from plasmacloud.vmc.host.firmware.ovmf import DESCRIPTOR_DIRECTORIES
from plasmacloud.vmc.qemu_programs import find_qemu
from support.wait import DEADLINE_S, wait_until

CHECKOUT = Path(__file__).resolve().parents[2]
ARCHIVES = sorted(str(file.parent.relative_to(DATA)) for file in DATA.glob("*/*/expected.json"))
LIMIT_S = 5 * DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(LIMIT_S + 20)]


def find_firmware():
    if not shutil.which("swtpm") or not any(directory.is_dir() for directory in DESCRIPTOR_DIRECTORIES):
        raise ConfigError("the packages ovmf and swtpm are not installed")


NEEDS = {
    find_qemu: (
        "vms",
        "backups",
        "machine",
        "volumes",
        "firmware",
        "chains",
        "drives",
        "jobs",
        "records",
        "checksums",
        "level",
        "standby",
        "destinations",
        "settings",
        "blocks",
        "resync",
        "diverged",
        "pages",
        "boards",
        "roles",
        "program_0_2.py",
        "program_0_4.py",
        "surface",
    ),
    find_binaries: ("election-backup", "election-tables", "program.py", "surface"),
    find_firmware: ("firmware",),
}


def require_programs(check):
    for find, checks in NEEDS.items():
        if check in checks:
            try:
                find()
            except PlasmaError as missing:
                pytest.skip(str(missing))


@pytest.fixture(autouse=True)
def private_environment(monkeypatch):
    monkeypatch.chdir(CHECKOUT)
    with mock.patch.dict(os.environ):
        yield


@pytest.mark.parametrize("archive", ARCHIVES)
def test_data_stored_by_each_release_opens_completely(archive):
    release, name = archive.split("/")
    require_programs(name)
    expected = json.loads((DATA / archive / "expected.json").read_text())
    with contextlib.ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="released-")))
        forget_settings(top / "home")
        if name in (
            "cluster-killed",
            "cluster-stopped",
            "up-tls",
            "machine",
            "membership",
        ):  # These have elections or leases.
            os.environ.update(LONG_TIMERS)
        if name in COMPONENTS:
            machine, check = Cloud(top, CHECKOUT, release), importlib.import_module(f"components.{name}").check
        else:
            machine, check = Machine(top / "content", CHECKOUT), KINDS[expected["kind"]]
            # A cluster's addresses are part of its identity, so these archives are opened one at a time.
            lock = stack.enter_context(socket.socket())
            wait_until(
                lambda: lock.bind(("127.91.0.1", 14399)) or True,
                "the addresses are free",
                tolerate=OSError,
                timeout=LIMIT_S,
            )
        try:
            unpack(DATA / archive, top / "content", expected["files"])
            print(check(machine, expected))
        finally:
            print(last_logs(machine.folder))
            while machine.started:
                machine.stop(machine.started[-1], clean=False)


def test_a_program_written_for_the_first_release_still_runs():
    require_programs("program.py")
    os.environ.update(LONG_TIMERS, PLASMA_TIMEOUT="25s", PLASMA_UP_READY_TIMEOUT=f"{DEADLINE_S:g}s")
    command = [sys.executable, Path(__file__).with_name("program.py"), "run"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert result.returncode == 0, result.stdout[-4000:] + result.stderr[-4000:]


@pytest.mark.parametrize("program", ["program_0_2.py", "program_0_4.py"])
def test_a_program_written_for_a_later_release_still_runs(program, monkeypatch):
    """The program runs in this process, so that its servers and commands can use the fork server."""
    require_programs(program)
    monkeypatch.setattr(sys, "argv", [program, "run"])
    handler = signal.getsignal(signal.SIGTERM)
    try:
        runpy.run_path(str(Path(__file__).with_name(program)), run_name="__main__")
    finally:
        signal.signal(signal.SIGTERM, handler)


def test_services_need_no_further_permission_in_the_store(tmp_path):
    require_programs("vms")
    forget_settings(tmp_path / "home")
    surface.in_folder(Cloud, limited_users.check)


def test_nothing_is_gone_from_the_surface_of_any_release():
    require_programs("surface")
    assert surface.main(write=False) == 0
