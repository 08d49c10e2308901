"""Adds the Python stacks of a crashed worker to the failure of its test.

pytest prints them among the progress dots, where the end of a long log does not show them.
"""

import faulthandler
import tempfile
from pathlib import Path

import pytest

_MOST_CHARACTERS = 6000


class CrashReports:
    """The hooks of the process that distributes the tests."""

    def __init__(self):
        self._directory = tempfile.TemporaryDirectory(prefix="worker-crashes-")

    def pytest_configure_node(self, node):
        (file := Path(self._directory.name, node.gateway.id)).touch()
        node.workerinput["crash_file"] = str(file)

    def pytest_handlecrashitem(self, report):
        stacks = Path(report.node.workerinput["crash_file"]).read_text(errors="replace")
        parts = sorted(stacks.split("\n\n"), key=lambda part: part.startswith("Thread "))  # the current one first
        stacks = "\n\n".join(parts)
        report.longrepr += "\n" + (stacks[:_MOST_CHARACTERS] or "It left no stacks, so it exited or was killed.")

    def pytest_unconfigure(self):
        self._directory.cleanup()


class CrashRecorder:
    """The hooks of a process that runs tests."""

    def __init__(self, workerinput):
        self._file = Path(workerinput["crash_file"])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self):
        with self._file.open("w") as file:
            faulthandler.enable(file)
            try:
                return (yield)
            finally:
                faulthandler.disable()
