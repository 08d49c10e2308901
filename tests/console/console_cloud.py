"""A cloud whose hosts are scripted, on a real store, with the console as a process in front of it."""

import sys
import time
from pathlib import Path

from click.testing import CliRunner
from running_plane import ChainFire, RunningPlane

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.cli.main import cli

START_S = 60.0
LEASE_S = 8
"""A browser starts beside the hosts, and for as long as that takes they may have no processor."""


class Cloud:
    """``plane``: the hosts. `plasma` runs a command line against the store."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = ChainFire(directory / "store")
        self.processes: list[ManagedProcess] = []

    def __enter__(self) -> "Cloud":
        self.store.start()
        self.plane = RunningPlane(self.store.endpoints, lease_s=LEASE_S)
        self.plane.start()
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.stop()
        self.plane.stop()
        self.store.stop()

    def plasma(self, *argv: str, stdin: str | None = None) -> str:
        """What it prints."""
        done = CliRunner().invoke(cli, ["--endpoints", ",".join(self.store.endpoints), *argv], input=stdin)
        assert done.exit_code == 0, done.output
        return done.stdout

    def serve(self, *command: str) -> str:
        """Run a server of ours until the end; its URL."""
        (port,) = free_ports(1)
        argv = [sys.executable, "-m", "plasmacloud", "--endpoints", ",".join(self.store.endpoints), *command]
        log = self.directory / f"{command[0]}-{port}.log"
        process = ManagedProcess(command[0], [*argv, "--listen", f"127.0.0.1:{port}"], log_path=log)
        self.processes.append(process)
        process.start()
        deadline_s = time.monotonic() + START_S
        while "serving" not in log.read_text():
            assert process.running, log.read_text()
            assert time.monotonic() < deadline_s, "it does not serve"
            time.sleep(0.05)
        return f"http://127.0.0.1:{port}"
