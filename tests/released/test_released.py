"""The data of every release opens whole, and programs that follow the latest release's manual keep working."""

import contextlib
import importlib
import json
import os
import shutil
import socket
import tempfile
from pathlib import Path
from unittest import mock

import limited_users
import program
import pytest
from archives import DATA, unpack
from components import COMPONENTS
from components.common import Cloud, forget_settings, last_logs, new_cloud
from core import KINDS
from surface import comparison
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
        "stamps",
        "derived",
        "arrivals",
        "termination",
        "program",
        "surface",
    ),
    find_binaries: ("election-backup", "election-tables", "program", "surface"),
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


def test_a_program_that_follows_the_latest_manual_still_runs():
    require_programs("program")
    with new_cloud() as cloud:
        program.run(cloud)


def test_services_need_no_further_permission_in_the_store():
    require_programs("vms")
    with new_cloud() as cloud:
        limited_users.check(cloud)


def test_everything_that_the_latest_manual_shows_still_exists():
    require_programs("surface")
    unexpected, unused = comparison.check()
    assert not unexpected, "\n".join(["restore these, or list them in accepted_differences.toml:", *unexpected])
    assert not unused, "these accepted differences match nothing"
