"""`plasma iam serve` as a process, and the command line of one user."""

import json
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

from click.testing import CliRunner, Result
from etcd_process import ChainFire, Etcd, Store

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.cli.main import cli

__all__ = ["ChainFire", "Etcd", "IamServer", "Store", "User", "until"]

DEADLINE_S = 60.0
_WITH_CHEAP_HASHES = """
from functools import partialmethod
from plasmacloud.iam.passwords import Passwords
Passwords.__init__ = partialmethod(Passwords.__init__, memory_kib=4096)
from plasmacloud.cli.main import main
main()
"""
"""`plasma` with 4 MiB per password hash instead of 64. The lab and the tests of whole clouds use the real cost."""


def until(condition: Callable[[], bool], what: str) -> None:
    """Wait for it."""
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s, what
        time.sleep(0.02)


class IamServer:
    """One of those that serve a store."""

    def __init__(self, store: Store, directory: Path, *flags: str, scheme: str = "http") -> None:
        (port,) = free_ports(1)
        self.url = f"{scheme}://127.0.0.1:{port}"
        argv = [sys.executable, "-c", _WITH_CHEAP_HASHES, "iam", "serve", "--listen", f"127.0.0.1:{port}"]
        argv += ["--endpoints", ",".join(store.endpoints), "--log-level", "debug", *flags]
        self.process = ManagedProcess("iam", argv, log_path=directory / "iam.log")

    def start(self) -> None:
        before = self.log.count("serving") if self.process.log_path.exists() else 0
        self.process.start()
        until(lambda: self.log.count("serving") > before or not self.process.running, "it does not serve")
        assert self.process.running, self.log

    @property
    def log(self) -> str:
        return self.process.log_path.read_text()


class User:
    """Somebody with a machine of his own: what his commands write stays in ``directory``."""

    def __init__(self, directory: Path, store: Store) -> None:
        self.directory = directory
        self._env = {"XDG_CONFIG_HOME": str(directory), "PLASMA_ENDPOINTS": ",".join(store.endpoints)}

    def plasma(self, *args: str, input: str | None = None) -> Result:
        return CliRunner().invoke(cli, args, input=input, env=self._env)

    def does(self, *args: str, input: str | None = None) -> str:
        """What a command prints that has to succeed."""
        result = self.plasma(*args, input=input)
        assert result.exit_code == 0, (args, result.output, result.stderr)
        return result.stdout

    def call(self, method: str, path: str) -> int:
        """The status of a call with this user's token; for threads, in which commands cannot run."""
        own = json.loads((self.directory / "plasma" / "credentials.json").read_text())
        headers = {"Authorization": f"Bearer {own['access_token']}"}
        request = urllib.request.Request(own["servers"][0] + path, headers=headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code

    def log_in(self, name: str, password: str, *servers: str) -> str:
        return self.does("login", name, "--server", ",".join(servers), "--password-file", "-", input=password)
