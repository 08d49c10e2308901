"""What released versions promise: stored data opens whole, programs run, and nothing that they call is gone."""

import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.base.errors import PlasmaError
from plasmacloud.postgres import find_binaries
from plasmacloud.vmc.qemu_programs import find_qemu

HERE = Path(__file__).resolve().parent
ARCHIVES = sorted(str(file.parent.relative_to(HERE / "data")) for file in HERE.glob("data/*/*/expected.json"))
LIMIT_S = 400
NEEDS = {
    find_qemu: ("vms", "backups", "machine", "program_0_2.py", "surface.py"),
    find_binaries: ("election-backup", "election-tables", "program.py", "surface.py"),
}

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(LIMIT_S + 20)]


def holds(program: str, *arguments: str) -> None:
    for find, checks in NEEDS.items():
        if Path([program, *arguments][-1]).name in checks:
            try:
                find()
            except PlasmaError as missing:
                pytest.skip(str(missing))
    command = [sys.executable, HERE / program, *arguments]
    done = subprocess.run(command, cwd=HERE.parents[1], capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]


@pytest.mark.parametrize("archive", ARCHIVES)
def test_stored_data_opens_whole(archive: str) -> None:
    holds("open_data.py", archive)


@pytest.mark.parametrize("program", ["program.py", "program_0_2.py"])
def test_a_program_written_for_a_release_still_runs(program: str) -> None:
    holds(program)


def test_nothing_is_gone_from_the_surface_of_any_release() -> None:
    holds("surface.py")
