"""A VM's optional screen, through VNC and as a screenshot."""

import re
import socket
from pathlib import Path

import pytest
from host_rig import World
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from plasmacloud.vmc.model.records import RunState
from support.cli import Cli, start_process
from support.wait import DEADLINE_S, wait_until

PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture
def world(shared_world: World) -> World:
    return shared_world


def plasma(world: World) -> Cli:
    return Cli("--endpoints", world.store.address, "--timeout", "60s", "vm", "screen", world.vm)


def test_vnc_viewers_connect_and_screenshots_are_saved(world: World, tmp_path: Path) -> None:
    world.launch(screen=True)
    world.wait_until(RunState.RUNNING)

    viewing = start_process(*plasma(world).args, log_path=tmp_path / "screen.log")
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
    assert plasma(world).ok("--screenshot", file) == ""
    assert file.read_bytes().startswith(PNG)
    wait_until(lambda: not list((world.host.data_dir / "vms").glob("*.png")), "the host has deleted its copy")


def test_a_vm_without_a_screen_has_no_video_card(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    assert "VGA" not in world.ask_qemu("human-monitor-command", **{"command-line": "info pci"})
    with pytest.raises(InvalidStatus) as refused:
        connect(f"ws://{world.host.console}/v1/vms/{world.vm}/screen", proxy=None)
    assert refused.value.response.status_code == 404
    error = plasma(world).fails()
    assert "clock has no screen" in error
    assert "plasma vm set clock --screen" in error
