"""`plasma iam serve` as a process, and the command line of one user."""

import json
import sys
import urllib.error
import urllib.request
from pathlib import Path

from plasmacloud.base.process import ManagedProcess, free_ports
from support.cli import PLASMA, Cli
from support.store import Store
from support.wait import DEADLINE_S, wait_until

_WITH_CHEAP_HASHES = """
from functools import partialmethod
from plasmacloud.iam.passwords import Passwords
Passwords.__init__ = partialmethod(Passwords.__init__, memory_kib=4096)
from plasmacloud.cli.main import main
main()
"""
"""`plasma` with 4 MiB per password hash instead of 64. The lab and the tests of whole clouds use the real cost."""


class IamServer:
    """An identity server. ``cheap_hashes`` makes the start slower, so it pays only if many passwords are set."""

    def __init__(
        self, store: Store, directory: Path, *flags: str, scheme: str = "http", cheap_hashes: bool = False
    ) -> None:
        (port,) = free_ports(1)
        self.url = f"{scheme}://127.0.0.1:{port}"
        program = [sys.executable, "-c", _WITH_CHEAP_HASHES] if cheap_hashes else PLASMA
        argv = [*program, "iam", "serve", "--listen", f"127.0.0.1:{port}"]
        argv += ["--endpoints", store.address, "--log-level", "debug", *flags]
        self.process = ManagedProcess("iam", argv, log_path=directory / "iam.log")

    def start(self) -> None:
        before = self.log.count("serving") if self.process.log_path.exists() else 0
        self.process.start()
        wait_until(lambda: self.log.count("serving") > before or not self.process.running, "the server is ready")
        assert self.process.running, self.log

    @property
    def log(self) -> str:
        return self.process.log_path.read_text()


class User:
    """One user's command line, which keeps its credentials in ``directory``."""

    def __init__(self, directory: Path, store: Store) -> None:
        self.directory = directory
        self.plasma = Cli(
            env={"XDG_CONFIG_HOME": directory, "PLASMA_ENDPOINTS": store.address, "PLASMA_TIMEOUT": "60s"}
        )
        self.does = self.plasma.ok

    def call(self, method: str, path: str) -> int:
        """Return the status of a request with this user's token. Unlike commands, this works in several threads."""
        own = json.loads((self.directory / "plasma" / "credentials.json").read_text())
        headers = {"Authorization": f"Bearer {own['access_token']}"}
        request = urllib.request.Request(own["servers"][0] + path, headers=headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code

    def log_in(self, name: str, password: str, *servers: str) -> str:
        return self.does("login", name, "--server", ",".join(servers), "--password-file", "-", input=password)
