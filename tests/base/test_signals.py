"""What a server does with the signals that ask it to stop."""

import signal
import subprocess
import sys

import pytest

from plasmacloud.base.errors import ExitCode
from support.wait import DEADLINE_S

_SERVER = """
import asyncio
from plasmacloud.base.signals import stop_on_signals

async def main():
    stop, patience = asyncio.Event(), asyncio.Event()
    {arm}
    print("ready", flush=True)
    await stop.wait()
    print("stopping", flush=True)
    await patience.wait()
    print("left at once", flush=True)

asyncio.run(main())
"""
_PLAIN = "stop_on_signals(stop.set)"
_OWN_END = "stop_on_signals(stop.set, again=patience.set)"


class _Server:
    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    def send(self, signum: signal.Signals) -> None:
        self._process.send_signal(signum)

    def says(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def status(self) -> int:
        return self._process.wait(DEADLINE_S)


@pytest.fixture
def start(request: pytest.FixtureRequest):
    def run(arm: str, *before: str) -> _Server:
        argv = [*before, sys.executable, "-c", _SERVER.format(arm=arm)]
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        request.addfinalizer(lambda: (process.kill(), process.communicate()))
        server = _Server(process)
        assert server.says() == "ready"
        return server

    return run


@pytest.mark.parametrize("first", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_second_signal_ends_at_once(start, first: signal.Signals) -> None:
    server = start(_PLAIN)
    server.send(first)
    assert server.says() == "stopping"
    server.send(signal.SIGTERM)
    assert server.status() == ExitCode.INTERRUPTED


def test_a_repeated_sighup_does_not_force_an_exit(start) -> None:
    server = start(_OWN_END)
    server.send(signal.SIGHUP)
    assert server.says() == "stopping"
    for _ in range(3):
        server.send(signal.SIGHUP)
    server.send(signal.SIGTERM)
    assert server.says() == "left at once"
    assert server.status() == 0


def test_a_command_can_customize_the_forced_exit(start) -> None:
    server = start(_OWN_END)
    server.send(signal.SIGTERM)
    assert server.says() == "stopping"
    server.send(signal.SIGINT)
    assert server.says() == "left at once"
    assert server.status() == 0


def test_under_nohup_a_closed_terminal_changes_nothing(start) -> None:
    server = start(_OWN_END, "nohup")
    server.send(signal.SIGHUP)
    server.send(signal.SIGHUP)
    server.send(signal.SIGTERM)
    assert server.says() == "stopping"
    server.send(signal.SIGTERM)
    assert server.says() == "left at once"
