"""A small real cluster on loopback for clients of the EC2 API: a store, a pool, hosts with QEMU, and the API."""

import contextlib
import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import psutil

from plasmacloud.base.process import ManagedProcess, free_ports

PLASMA = (sys.executable, "-m", "plasmacloud")
PROJECT = "shop"
_DEADLINE_S = 120.0


class Ec2Cluster:
    """``with``: the project has an administrator, whose access key is in ``keys``."""

    def __init__(self, directory: Path, hosts: int) -> None:
        self._directory = directory
        self._hosts = [f"h{number}" for number in range(1, hosts + 1)]
        self._processes: dict[str, ManagedProcess] = {}
        self._addresses = iter(f"127.0.0.1:{port}" for port in free_ports(6 + hosts))
        self._store = next(self._addresses)

    def __enter__(self) -> "Ec2Cluster":
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in reversed(list(self._processes)):
            self.kill(name)

    def _start(self) -> None:
        self._launch(
            "store",
            "chainfire",
            "serve",
            "--name",
            "n1",
            "--listen-client",
            self._store,
            "--listen-peer",
            next(self._addresses),
        )
        self.wait("the store answers", lambda: self._run("kv", "put", "ready", "yes").returncode == 0)
        store, api, iam = ("--endpoints", self._store), next(self._addresses), next(self._addresses)
        image_port = next(self._addresses).rpartition(":")[2]
        self._launch("pool", "pool", "serve", "--listen", next(self._addresses), "--image-port", image_port, *store)
        for host in self._hosts:
            self._launch(
                host,
                "host",
                "run",
                "--name",
                host,
                "--listen",
                next(self._addresses),
                "--lease",
                "10s",
                "--stop-timeout",
                "5s",
                *store,
            )
        password = "seven lanterns under a quiet bridge"
        self.plasma("iam", "init", "ann", "--new-password-file", "-", text=password)
        self._launch("iam", "iam", "serve", "--listen", iam, *store, data=False)
        self._launch("api", "vm", "serve", "--iam", "--listen", api, *store, data=False)
        self.wait("the identity server answers", lambda: _answers(f"http://{iam}/readyz"))
        self.plasma("login", "ann", "--server", f"http://{iam}", "--password-file", "-", text=password)
        self.plasma("iam", "project", "put", PROJECT)
        self.plasma("iam", "user", "add", "deploy", "--machine")
        self.plasma("iam", "bind", "deploy", "admin", PROJECT)
        self.keys = json.loads(self.plasma("s3", "user", "add", "deploy", "--iam", "-o", "json"))
        self.endpoint = f"http://{api}/ec2/{PROJECT}"
        self.wait("the API answers", lambda: _answers(f"http://{api}/readyz"))

    def _launch(self, name: str, *words: str, data: bool = True) -> None:
        argv = [*PLASMA, *words, *(["--data-dir", str(self._directory / name)] if data else [])]
        self._processes[name] = ManagedProcess(name, argv, log_path=self._directory / f"{name}.log")
        self._processes[name].start()

    def _run(self, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        env = {name: value for name, value in os.environ.items() if not name.startswith(("PLASMA_", "AWS_"))}
        env |= {"PLASMA_ENDPOINTS": self._store, "XDG_CONFIG_HOME": str(self._directory)}
        return subprocess.run(
            [*PLASMA, *words], input=text, env=env, capture_output=True, text=True, timeout=_DEADLINE_S
        )

    def plasma(self, *words: str, text: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        done = self._run(*words, text=text)
        assert done.returncode == 0, f"plasma {' '.join(words)}: {done.stderr}"
        return done.stdout

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait for a condition, and fail at once if a server has exited."""
        deadline_s = time.monotonic() + _DEADLINE_S
        while not condition():
            for name, process in self._processes.items():
                assert process.running, f"{name} has exited: {process.log_path.read_text()[-2000:]}"
            assert time.monotonic() < deadline_s, f"timed out waiting until {what}"
            time.sleep(0.3)

    def kill(self, name: str) -> None:
        """Kill a server with all its processes at once, as a power cut would."""
        process = self._processes.pop(name)
        family = []
        if process.running:
            parent = psutil.Process(process.pid)
            family = [parent, *parent.children(recursive=True)]
        for send in (psutil.Process.suspend, psutil.Process.kill):
            for each in family:
                with contextlib.suppress(psutil.NoSuchProcess):
                    send(each)
        process.stop()


def _answers(url: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10):
            return True
    except OSError:
        return False
