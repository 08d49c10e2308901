"""Running `plasma up`, for the tests of that command. Other tests use `support.cloud`, which can be smaller."""

import contextlib
import json
import os
import re
import signal
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import _port_range, free_ports, launch
from plasmacloud.local_cluster.plan import check_port
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from support.cli import PLASMA, Cli
from support.wait import DEADLINE_S, wait_until

_PORTS = 33


def free_port_base():
    """Return a value for --port-base whose ports are all free, and in this worker's range."""
    for _ in range(50):
        (base,) = free_ports(1)
        if base + _PORTS > _port_range()[1]:
            continue
        try:
            for port in range(base, base + _PORTS):
                check_port(port, "the test", fixed=False)
        except ConfigError:
            continue
        return base
    pytest.fail(f"there are no {_PORTS} consecutive free ports")


def has_exited(pid):
    return not Path(f"/proc/{pid}").exists()


class Up:
    """`plasma up` with these flags, for ``with``. A new data directory gets free ports, and an old one keeps its own.

    ``argv`` replaces the whole command line.
    """

    def __init__(self, directory, *flags, argv=None):
        self.data = directory / "data"
        ports = () if self.data.exists() else ("--port-base", free_port_base())
        options = ("--data-dir", self.data, "-o", "json", "--ready-timeout", f"{DEADLINE_S:g}s", *ports, *flags)
        self._argv = argv or [*PLASMA, "up", *map(str, options)]
        self._env = os.environ | (LONG_TIMERS if "--vms" in flags else {})
        self._stdout, self._stderr = directory / "stdout", directory / "stderr"

    def __enter__(self):
        with self._stdout.open("w") as stdout, self._stderr.open("w") as stderr:
            self.process = launch(self._argv, stdout=stdout, stderr=stderr, env=self._env)
        return self

    def __exit__(self, *_):
        self.kill()

    @property
    def messages(self):
        return self._stderr.read_text()

    @property
    def reported_pids(self):
        return [int(pid) for pid in re.findall(r"\(process (\d+)\)", self.messages)]

    @property
    def plasma(self):
        """The command line of a user of this cluster."""
        return Cli("--endpoints", self.ready()["endpoints"], "--timeout", f"{DEADLINE_S:g}s")

    def wait_for_message(self, text, times=1, timeout=DEADLINE_S):
        def printed():
            exited = self.process.poll() is not None
            count = self.messages.count(text)
            assert count >= times or not exited, f"`plasma up` has exited:\n{self.messages}"
            return count >= times

        wait_until(printed, f"the message {text!r}", timeout=timeout, explain=lambda: self.messages)

    def ready(self):
        """Wait until the cluster is ready, and return its printed description."""
        self.wait_for_message("Ctrl-C stops", timeout=3 * DEADLINE_S)
        return json.loads(self._stdout.read_text())

    def machine_pid(self, name):
        """Return the PID that a machine had at the start."""
        return next(machine["pid"] for machine in self.ready()["machines"] if machine["name"] == name)

    def cut_power(self, name):
        os.kill(self.machine_pid(name), signal.SIGKILL)
        self.wait_for_message(f"{name} lost power")

    @contextlib.contextmanager
    def paused(self):
        """Keep `plasma up` from rebooting machines. They go on running, but its forwarded ports do not answer."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def stop(self, signum=signal.SIGINT):
        self.process.send_signal(signum)
        assert self.process.wait(DEADLINE_S) == 0, self.messages

    def kill(self):
        self.process.kill()
        self.process.wait(DEADLINE_S)
