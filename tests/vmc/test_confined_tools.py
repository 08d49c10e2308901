"""Tools that read untrusted images can use the listed files and nothing else."""

import os
import subprocess
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import TOOL_USER, Qemu, find_qemu
from plasmacloud.vmc.sandbox import can_become, landlock_version
from support.wait import DEADLINE_S

pytestmark = pytest.mark.skipif(not landlock_version(), reason="the kernel has no Landlock")


@pytest.fixture
def qemu() -> Qemu:
    try:
        found = find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    if found.img is None:
        pytest.skip("qemu-img is missing")
    return found


def run(qemu: Qemu, argv: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(argv, env=qemu.full_environment(), capture_output=True, text=True, timeout=DEADLINE_S)


def test_qemu_img_converts_private_files_but_cannot_follow_a_backing_file(qemu: Qemu, tmp_path: Path) -> None:
    other, image, target = tmp_path / "other", tmp_path / "image", tmp_path / "target"
    for file in (other, target):
        file.touch(mode=0o600)
    other.write_bytes(b"x" * 4096)
    run(qemu, [str(qemu.img), "create", "-f", "qcow2", "-b", str(other), "-F", "raw", str(image)]).check_returncode()
    convert = [str(qemu.img), "convert", "-f", "qcow2", "-O", "raw", image, target]

    refused = run(qemu, qemu.confined(convert, read=[image], write=[target]))
    assert "Permission denied" in refused.stderr
    assert target.read_bytes() == b""

    run(qemu, qemu.confined(convert, read=[image, other], write=[target])).check_returncode()
    assert target.read_bytes() == other.read_bytes()


def test_a_tool_is_unprivileged_and_cannot_change_what_it_reads(qemu: Qemu, tmp_path: Path) -> None:
    file = tmp_path / "image"
    file.write_text("kept")
    script = (
        f"id -u; echo changed > {file}; chmod 777 {file}; while read -r line; do echo $line; done < /proc/self/status"
    )
    lines = run(qemu, qemu.confined(["/bin/sh", "-c", script], read=[file])).stdout.splitlines()
    assert lines[0] == str(TOOL_USER if can_become(TOOL_USER) else os.geteuid())
    assert {"NoNewPrivs: 1", "Seccomp: 2"} <= set(lines)
    assert (file.read_text(), file.stat().st_mode & 0o111) == ("kept", 0)
