"""The screen of a VM: for VNC viewers, as a picture, and only where its user wants one."""

import re
import socket
import subprocess
from pathlib import Path

import pytest
from host_rig import World
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.model.records import RunState
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until

PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture
def world(shared_world: World) -> World:
    return shared_world


def plasma(world: World, *words: str) -> list[str]:
    return [*PLASMA, "--endpoints", world.store.address, "vm", *words]


def test_viewers_and_pictures(world: World, tmp_path: Path) -> None:
    world.launch(screen=True)
    world.wait_until(RunState.RUNNING)

    viewing = ManagedProcess("screen", plasma(world, "screen", world.vm), log_path=tmp_path / "screen.log")
    viewing.start()
    try:
        told = wait_until(lambda: re.search(r"at 127\.0\.0\.1:(\d+);", viewing.log_path.read_text()), "it names a port")
        for _ in range(2):
            with (
                socket.create_connection(("127.0.0.1", int(told[1])), timeout=DEADLINE_S) as viewer,
                viewer.makefile("rb") as said,
            ):
                assert said.read(12) == b"RFB 003.008\n"
                viewer.sendall(b"RFB 003.008\n")
                assert said.read(2) == b"\x01\x01", "one kind of security: none"
    finally:
        viewing.kill()

    file = tmp_path / "clock.png"
    taken = subprocess.run(
        plasma(world, "screen", world.vm, "--screenshot", str(file)), capture_output=True, check=True
    )
    assert taken.stdout == b""
    assert file.read_bytes().startswith(PNG)
    assert not list((world.host.data_dir / "vms").glob("*.png"))


def test_a_vm_without_a_screen_has_no_video_card(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    assert "VGA" not in world.ask_qemu("human-monitor-command", **{"command-line": "info pci"})
    with pytest.raises(InvalidStatus) as refused:
        connect(f"ws://{world.host.console}/v1/vms/{world.vm}/screen", proxy=None)
    assert refused.value.response.status_code == 404
    told = subprocess.run(plasma(world, "screen", world.vm), capture_output=True, check=False, timeout=DEADLINE_S)
    assert b"clock has no screen" in told.stderr
    assert b"plasma vm set clock --screen" in told.stderr
