"""A store of one member, and servers of one service on it: real processes, started as an operator does."""

import json
import os
import sys
import urllib.error
import urllib.request

from click.testing import CliRunner

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.cli.main import cli
from polling import attempts

PLASMA = [sys.executable, "-m", "plasmacloud"]


def eventually(what, condition, timeout=90.0):
    for _ in attempts(timeout, 0.1):
        if found := condition():
            return found
    raise AssertionError(f"not in time: {what}")


def http(url, body=None, headers=None, method=None):
    """Status, body and headers; status 0: nobody is there."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, headers or {}, method=method), timeout=60) as got:
            return got.status, got.read(), got.headers
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read(), error.headers
    except OSError as error:
        return 0, str(error).encode(), {}


class ServedCluster:
    """For ``with``. ``flags``: of every server."""

    def __init__(self, service, directory, *flags, env=None):
        self.service, self.directory, self.flags = service, directory, flags
        self.env = os.environ | (env or {})
        self.servers, self.ports = {}, {}
        self.endpoint, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
        serve = ["chainfire", "serve", "--name", "store", "--data-dir", str(directory / "store")]
        serve += ["--listen-client", self.endpoint, "--listen-peer", peer, "--initial-cluster", f"store={peer}"]
        self.store = ManagedProcess("store", [*PLASMA, *serve], log_path=directory / "store.log")

    def __enter__(self):
        self.store.start()
        return self

    def __exit__(self, failure, *_):
        for process in (*self.servers.values(), self.store):
            process.kill()
        for name in self.servers:
            log = self.log(name)
            print(name, log[-3000:])
            assert failure or "Traceback" not in log, log[log.index("Traceback") - 300 :][:4000]

    def launch(self, name, *flags):
        listen, peer = (f"127.0.0.1:{port}" for port in self.ports.setdefault(name, free_ports(2)))
        serve = [self.service, "serve", "--name", name, "--data-dir", str(self.directory / name)]
        serve += ["--listen", listen, "--listen-peer", peer, "--endpoints", self.endpoint, *self.flags, *flags]
        log = self.directory / f"{name}.log"
        self.servers[name] = ManagedProcess(name, [*PLASMA, *serve], log_path=log, env=self.env)
        self.servers[name].start()
        return self.servers[name]

    def start(self, *names):
        for name in names:
            self.launch(name)
        eventually("the servers are ready", lambda: all(map(self.is_ready, names)))

    def is_ready(self, name):
        assert self.servers[name].running, self.log(name)
        return http(f"{self.url(name)}/readyz")[0] == 200

    def url(self, name="n1"):
        return f"http://127.0.0.1:{self.ports[name][0]}"

    def log(self, name):
        return self.servers[name].log_path.read_text(errors="replace")

    def run(self, *words, code=0, **more):
        done = CliRunner().invoke(cli, ["--endpoints", self.endpoint, *map(str, words)], **more)
        assert code in (None, done.exit_code), (done.output, done.exception)
        return done

    def ask(self, *words, code=0):
        return json.loads(self.run(self.service, *words, "-o", "json", code=code).stdout)

    def status(self):
        return self.ask("status", code=None)

    def wait_safe(self):
        eventually("any one machine may die", lambda: self.status()["safe"])
