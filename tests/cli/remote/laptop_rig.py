"""A cluster with real VMs, an identity server and two API servers, and users who have only its CA and a login."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from iam_server import IamServer

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import ManagedProcess, free_ports, launch
from support.cli import PLASMA, Cli
from support.store import STEADY_TIMERS, ChainFire
from support.wait import wait_until

PASSWORD = "tundra-violin-harbour-93"


class Shell(Cli):
    """Runs commands with a configuration directory of its own, and with no settings but ``variables``."""

    def __init__(self, directory: Path, **variables: str) -> None:
        self.directory = directory
        directory.mkdir()
        own = {"XDG_CONFIG_HOME": str(directory), "PLASMA_SERVER_CONFIG": str(directory / "absent.toml")}
        own |= {"PLASMA_TIMEOUT": "30s", **variables}
        super().__init__(env={name: None for name in os.environ if name.startswith("PLASMA_")} | own)

    def json(self, *args: object) -> Any:
        """Return the output whatever the exit code, because `status` and `doctor` exit with 1 on findings."""
        return json.loads(self(*args, "-o", "json").stdout or "null")

    @contextmanager
    def started(self, *args: object) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
        """Run a command in the background, and yield its process and the file with all of its output."""
        environment = {name: value for name, value in (os.environ | self.env).items() if value is not None}
        output = self.directory / f"{len(list(self.directory.glob('*.out')))}.out"
        with output.open("wb") as file:
            process = launch(
                [*PLASMA, *map(str, args)], env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        try:
            yield process, output
        finally:
            process.kill()
            process.wait()


class Rig:
    """``root`` reaches the store directly. ``admin`` has every role, and ``sam`` administers the project ``shop``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = ChainFire(directory)
        self.processes: list[ManagedProcess] = []
        self.apis: dict[str, ManagedProcess] = {}
        self.pki = directory / "pki"
        init_authority(self.pki)
        issue(self.pki, "server", ["127.0.0.1"])
        self._tls = ["--tls-cert", str(self.pki / "server.crt"), "--tls-key", str(self.pki / "server.key")]

    def start(self) -> None:
        self.store.start()
        # Steady timers lengthen the storage server's lease. Only a member that restarts leads without waiting for them.
        (member,) = self.store.nodes
        self.store.terminate(member)
        member.flags += STEADY_TIMERS
        self.store.start()
        self.root = Shell(self.directory / "root", PLASMA_ENDPOINTS=self.store.address)
        self.root.ok("iam", "init", "admin", "--new-password-file", "-", input=PASSWORD)
        ports = free_ports(5)
        self._serve("pool", "pool", "serve", "--data-dir", self.directory / "pool", "--listen", f"127.0.0.1:{ports[0]}")
        for name, port in (("h1", ports[1]), ("h2", ports[2])):
            flags = ["--data-dir", self.directory / name, "--listen", f"127.0.0.1:{port}", "--lease", "30s"]
            self._serve(
                name, "host", "run", "--name", name, "--memory", "1GiB", "--cpus", "8", "--stop-timeout", "5s", *flags
            )
        for port in ports[3:]:
            flags = ["--listen", f"127.0.0.1:{port}", "--iam", *self._tls, "--backup-to", self.directory / "backups"]
            self.apis[f"https://127.0.0.1:{port}"] = self._serve(
                f"api{port}", "vm", "serve", *flags, "--backup-unencrypted"
            )
        self.iam = IamServer(self.store, self.directory, *self._tls, scheme="https")
        self.processes.append(self.iam.process)
        self.iam.start()
        for api in self.apis.values():
            wait_until(lambda api=api: "serving" in api.log_path.read_text(), "an API server starts")  # type: ignore[misc]
        self.admin = self.log_in("admin")
        self.admin.ok("iam", "project", "create", "shop")
        self.sam = self.add_user("sam", "admin", "shop")
        wait_until(
            lambda: [host["state"] for host in self.root.json("host", "list")] == ["ready"] * 2, "both hosts are ready"
        )
        wait_until(lambda: bool(self.root.json("pool", "list")["pools"]), "the pool exists")

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.stop()
        self.store.stop()

    def add_user(self, name: str, role: str, project: str) -> Shell:
        self.admin.ok("iam", "user", "create", name, "--new-password-file", "-", input=PASSWORD)
        self.admin.ok("iam", "bind", name, role, project)
        return self.log_in(name)

    def log_in(self, name: str) -> Shell:
        shell = Shell(self.directory / name)
        shell.ok(
            "login", name, "--server", self.iam.url, "--ca", self.pki / "ca.crt", "--password-file", "-", input=PASSWORD
        )
        assert set(self.servers_of(shell)) == set(self.apis), (
            "without them, commands would try the default store address"
        )
        return shell

    def servers_of(self, shell: Shell) -> list[str]:
        found: list[str] = json.loads((shell.directory / "plasma" / "credentials.json").read_text())["api_servers"]
        return found

    def restart(self, api: ManagedProcess) -> None:
        before = api.log_path.read_text().count("serving")
        api.start()
        wait_until(lambda: api.log_path.read_text().count("serving") > before, "the API server starts")

    def _serve(self, name: str, *args: object) -> ManagedProcess:
        argv = [*PLASMA, *map(str, args), "--endpoints", self.store.address]
        self.processes.append(process := ManagedProcess(name, argv, log_path=self.directory / f"{name}.log"))
        process.start()
        return process
