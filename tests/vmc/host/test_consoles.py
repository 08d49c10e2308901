"""Serial consoles: history and live output for several viewers, in a terminal and in a pipe."""

import os
import pty
import sys

import pytest
from host_rig import World
from websockets.exceptions import InvalidStatus
from websockets.sync.client import ClientConnection, connect

from plasmacloud.vmc.model.records import Phase, RunState
from support.wait import DEADLINE_S, wait_until

_COMMAND = "from plasmacloud.cli.main import cli; from plasmacloud.cli.vm.console import console; "
_COMMAND += "cli.add_command(console, 'console'); cli.main(prog_name='plasma')"


@pytest.fixture
def world(shared_world: World) -> World:
    return shared_world


def view(world: World, query: str = "") -> ClientConnection:
    return connect(f"ws://{world.host.console}/v1/vms/{world.vm}/console{query}", compression=None, proxy=None)


def read_until(viewer: ClientConnection, wanted: bytes) -> bytes:
    seen = b""
    while wanted not in seen:
        data = viewer.recv(timeout=DEADLINE_S)
        assert isinstance(data, bytes)
        seen += data
    return seen


def test_viewers_get_the_history_and_live_output(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    world.wait_for_ticks(5)
    soon = b"T%08X" % (world.pool.counter() + 5)
    with view(world) as first, view(world) as second:
        for viewer in (first, second):
            text = read_until(viewer, soon)
            assert text.startswith(b"boot"), "the beginning was kept"
    with view(world, "?last=40") as fresh:
        assert read_until(fresh, b"T").startswith(b"T"), "no half lines"
    position = int(first.response.headers["console-position"]) + 4
    with view(world, f"?from={position}") as third:
        assert not read_until(third, b"T").startswith(b"boot")

    world.set_phase(Phase.STOPPING)
    world.wait_until(RunState.ENDED)
    with view(world, "?once=1") as after:
        assert soon in b"".join(part for part in after if isinstance(part, bytes))


def test_an_unavailable_console_is_refused_with_the_reason(world: World) -> None:
    with pytest.raises(InvalidStatus) as refused:
        connect(f"ws://{world.host.console}/v1/vms/another/console", proxy=None)
    assert refused.value.response.status_code == 404
    with pytest.raises(InvalidStatus) as refused:
        connect(f"ws://{world.host.console}/", proxy=None)
    assert b"/v1/vms/NAME/console" in refused.value.response.body
    with pytest.raises(InvalidStatus):  # a web page in a browser
        connect(f"ws://{world.host.console}/v1/vms/x/console", origin="http://example.org", proxy=None)


def test_the_console_command_works_in_a_terminal(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    pid, terminal = pty.fork()
    if pid == 0:
        argv = [sys.executable, "-c", _COMMAND, "--endpoints", world.store.endpoints[0], "console", world.vm]
        os.execv(argv[0], argv)
    seen = b""

    def look(wanted: bytes) -> bool:
        nonlocal seen
        seen += os.read(terminal, 4096)
        return wanted in seen

    wait_until(lambda: look(b"\r\nT0000"), "the guest is seen")
    assert b"[clock on h1; press Ctrl-] to exit]" in seen
    os.write(terminal, b"\x1d")
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 0


def test_the_console_command_works_in_a_pipe(world: World) -> None:
    import subprocess

    world.launch()
    world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    argv = [sys.executable, "-c", _COMMAND, "--endpoints", world.store.endpoints[0], "console", world.vm]
    log = subprocess.run([*argv, "--log"], capture_output=True, timeout=DEADLINE_S, check=True)
    assert log.stdout.startswith(b"boot")
    assert log.stderr == b""

    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as console:
        assert console.stdout is not None
        assert console.stdout.readline().startswith(b"boot")
        world.set_phase(Phase.STOPPING)
        world.wait_until(RunState.ENDED)
        world.set_phase(Phase.STOPPED, host="")
        _, said = console.communicate(timeout=DEADLINE_S)
        assert said == b"[clock on h1]\n[clock is stopped]\n"
        assert console.returncode == 0


ECHO = bytes.fromhex(
    "ba fd 03"  # again: mov dx, 0x3fd   the serial port's status
    "ec a8 01"  # wait:  in al, dx; test al, 1   has something arrived?
    "74 fb"  #           jz wait
    "ba f8 03 ec ee"  #  mov dx, 0x3f8; in al, dx; out dx, al
    "eb f1"  #           jmp again
)


def test_what_viewers_type_reaches_the_guest(world: World) -> None:
    program = ECHO.ljust(510, b"\0") + b"\x55\xaa"
    with world.pool.disk.open("r+b") as disk:
        before = disk.read(len(program))
        disk.seek(0)
        disk.write(program)
    try:
        world.launch()
        world.wait_until(RunState.RUNNING)
        with view(world, "?run=1") as first, view(world, "?run=1") as second:
            for number, viewer in enumerate((first, second, first)):
                text = b"line %d\n" % number

                def types(viewer: ClientConnection = viewer, text: bytes = text) -> bool:
                    viewer.send(text)  # what comes before the guest listens is lost, as on any serial line
                    return text.strip() in read_some(first)

                wait_until(types, "the guest echoes")
                read_until(second, text)
    finally:
        with world.pool.disk.open("r+b") as disk:
            disk.write(before)


def read_some(viewer: ClientConnection) -> bytes:
    try:
        data = viewer.recv(timeout=0.5)
    except TimeoutError:
        return b""
    assert isinstance(data, bytes)
    return data
