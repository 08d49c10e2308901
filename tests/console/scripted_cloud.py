"""A cloud whose hosts are scripted, on a real store, with the console as a process in front of it."""

from pathlib import Path

from running_plane import RunningPlane

from plasmacloud.base.process import ManagedProcess, free_ports
from support.cli import Cli, start_process
from support.store import ChainFire
from support.wait import wait_until

LEASE_S = 8
"""A browser starts beside the hosts, and for as long as that takes they may have no processor."""


class ScriptedCloud:
    """``plane``: the hosts. `plasma` runs a command line against the store."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = ChainFire(directory / "store")
        self.processes: list[ManagedProcess] = []

    def __enter__(self) -> "ScriptedCloud":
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
        """Run a command that must succeed, and return its output."""
        return Cli("--endpoints", self.store.address, "--timeout", "60s").ok(*argv, input=stdin)

    def serve(self, *command: str) -> str:
        """Start a server that runs until the cloud ends, and return its URL."""
        (port,) = free_ports(1)
        log = self.directory / f"{command[0]}-{port}.log"
        process = start_process(
            "--endpoints", self.store.address, *command, "--listen", f"127.0.0.1:{port}", log_path=log
        )
        self.processes.append(process)
        wait_until(lambda: "serving" in log.read_text() or not process.running, "it serves", explain=log.read_text)
        assert process.running, log.read_text()
        return f"http://127.0.0.1:{port}"
