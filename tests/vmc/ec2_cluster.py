"""A small real cluster on loopback for clients of the EC2 API: a store, a pool, hosts with QEMU, and the API."""

import contextlib
import json
import os
import urllib.request
from collections.abc import Callable
from pathlib import Path

import psutil

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS
from support.cli import PLASMA, Cli
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

PROJECT = "shop"


class Ec2Cluster:
    """``with``: the project has an administrator, whose access key is in ``keys``.

    With ``replicated``, each host HOST has the storage server HOST-pool. With ``ovn``, which needs root and a network
    namespace of its own, the first host runs OVN.
    """

    def __init__(self, directory: Path, hosts: int, *, replicated: bool = False, ovn: bool = False) -> None:
        self._replicated, self._ovn = replicated, ovn
        self._directory = directory
        self._hosts = [f"h{number}" for number in range(1, hosts + 1)]
        self._processes: dict[str, ManagedProcess] = {}
        self._addresses = iter(f"127.0.0.1:{port}" for port in free_ports(4 + 3 * hosts))
        self._store = ChainFire(directory / "store")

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
        self._store.stop()

    def _start(self) -> None:
        self._store.start()
        store, api, iam = ("--endpoints", self._store.address), next(self._addresses), next(self._addresses)
        pools = {f"{host}-pool": ("--host", host) for host in self._hosts} if self._replicated else {"pool": ()}
        for name, flags in pools.items():
            ports = "--listen", next(self._addresses), "--image-port", next(self._addresses).rpartition(":")[2]
            self._launch(name, "pool", "serve", *ports, *flags, *store)
        if self._ovn:
            self._launch(
                "ovn", "network", "serve", "--name", "h1", "--datapath", "userspace", "--uplink", "up0", *store
            )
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
        self.plasma("iam", "project", "create", PROJECT)
        self.plasma("iam", "user", "create", "deploy", "--machine")
        self.plasma("iam", "bind", "deploy", "admin", PROJECT)
        self.keys = json.loads(self.plasma("s3", "user", "create", "deploy", "--iam", "-o", "json"))
        self.endpoint = f"http://{api}/ec2/{PROJECT}"
        self.wait("the API answers", lambda: _answers(f"http://{api}/readyz"))
        self.wait("the hosts are ready", lambda: self.plasma("host", "list").count(" ready ") == len(self._hosts))
        if self._ovn:
            self.wait("OVN runs", lambda: "running" in self.plasma("network", "status", check=False))

    def _launch(self, name: str, *words: str, data: bool = True) -> None:
        argv = [*PLASMA, *words, *(["--data-dir", str(self._directory / name)] if data else [])]
        log = self._directory / f"{name}.log"
        self._processes[name] = ManagedProcess(name, argv, log_path=log, env=os.environ | LONG_TIMERS)
        self._processes[name].start()

    def plasma(self, *words: str, text: str = "", check: bool = True) -> str:
        """Run a command, which must succeed if ``check`` is set, and return its output."""
        env = dict.fromkeys(name for name in os.environ if name.startswith(("PLASMA_", "AWS_")))
        env |= {"PLASMA_ENDPOINTS": self._store.address, "PLASMA_TIMEOUT": "60s", "XDG_CONFIG_HOME": self._directory}
        return Cli(env=env).ok(*words, input=text) if check else Cli(env=env)(*words, input=text).output

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait for a condition, and fail at once if a server has exited."""

        def holds() -> object:
            for name, process in self._processes.items():
                assert process.running, f"{name} has exited: {process.log_path.read_text()[-2000:]}"
            return condition()

        wait_until(holds, what)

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
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=DEADLINE_S):
            return True
    except OSError:
        return False
