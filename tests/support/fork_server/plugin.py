"""The pytest plugin that runs one fork server for each process that runs tests."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.base import process
from support.fork_server.client import ForkLauncher
from support.wait import DEADLINE_S

_PROGRAM = """
import os, socket, sys
from plasmacloud.base import compiled
compiled.use_compiled(os.environ[compiled.VARIABLE])
from support.fork_server import preload, server
del sys.path[0]
if sys.argv[2] == "True":
    preload.import_modules()
server.serve(socket.socket(fileno=int(sys.argv[1])))
"""


class ForkServer:
    """Unless ``preload`` is set, the server imports nothing before the first request, so pure tests do not pay."""

    def __init__(self, *, preload):
        self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._server = subprocess.Popen(
                [sys.executable, "-c", _PROGRAM, str(theirs.fileno()), str(preload)],
                cwd=Path(__file__).parents[2],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        self._launcher = ForkLauncher(self._link)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        process.use_launcher(None if item.get_closest_marker("real_starts") else self._launcher)

    def pytest_unconfigure(self):
        process.use_launcher(None)
        self._link.close()
        self._server.kill()
        self._server.wait(DEADLINE_S)
