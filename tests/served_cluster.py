"""Server processes of one data service, on a store with one member."""

import contextlib
import json
import os
import urllib.error
import urllib.request

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import LeaseNotFound
from support.cli import PLASMA, invoke
from support.store import STEADY_TIMERS, ChainFire
from support.wait import DEADLINE_S, wait_until


def http(url, body=None, headers=None, method=None):
    """Return the status, body and headers. The status is 0 if the connection failed."""
    try:
        with urllib.request.urlopen(
            urllib.request.Request(url, body, headers or {}, method=method), timeout=DEADLINE_S
        ) as got:
            return got.status, got.read(), got.headers
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read(), error.headers
    except OSError as error:
        return 0, str(error).encode(), {}


class ServedCluster:
    """A ``with`` block starts the store, and finally checks the logs for tracebacks. Every server gets ``flags``.

    With ``long_leases``, servers stay registered and keep their leadership through a stall of several seconds.
    """

    def __init__(self, service, directory, *flags, env=None, store_flags=(), long_leases=False):
        self.service, self.directory, self.flags = service, directory, flags
        self.env = os.environ | (env or {})
        self.servers, self.ports = {}, {}
        self.store = ChainFire(directory / "store", flags=store_flags)
        self.endpoint = self.store.address
        self._long_leases = long_leases

    def __enter__(self):
        if self._long_leases:  # Only a store that was founded earlier starts without waiting for an election timeout.
            with self.store:
                self.store.nodes[0].flags += STEADY_TIMERS
        self.store.start()
        return self

    def __exit__(self, failure, *_):
        for process in self.servers.values():
            process.kill()
        self.store.stop()
        for name in self.servers:
            log = self.log(name)
            print(name, log[-3000:])
            assert failure or "Traceback" not in log, log[log.index("Traceback") - 300 :][:4000]

    def launch(self, name, *flags, program=PLASMA):
        listen, peer = (f"127.0.0.1:{port}" for port in self.ports.setdefault(name, free_ports(2)))
        serve = [self.service, "serve", "--name", name, "--data-dir", str(self.directory / name)]
        serve += ["--listen", listen, "--listen-peer", peer, "--endpoints", self.endpoint, *self.flags, *flags]
        log = self.directory / f"{name}.log"
        self.servers[name] = ManagedProcess(name, [*program, *serve], log_path=log, env=self.env)
        self.servers[name].start()
        return self.servers[name]

    def start_release(self, python, *names):
        """Start servers with the interpreter of an earlier release."""
        for name in names:
            self.launch(name, program=[*python, *PLASMA[1:]])
        wait_until(lambda: all(map(self.is_ready, names)), "the servers are ready")

    def start(self, *names):
        for name in names:
            self.launch(name)
        wait_until(lambda: all(map(self.is_ready, names)), "the servers are ready")

    def kill_all(self):
        """Kill every server and end its leases, so that nothing waits for their expiry."""
        for process in self.servers.values():
            process.kill()
        with self.store.client() as store:
            for lease in store.leases():
                with contextlib.suppress(LeaseNotFound):
                    store.lease_revoke(lease)

    def is_ready(self, name):
        assert self.servers[name].running, self.log(name)
        return http(f"{self.url(name)}/readyz")[0] == 200

    def url(self, name="n1"):
        return f"http://127.0.0.1:{self.ports[name][0]}"

    def log(self, name):
        return self.servers[name].log_path.read_text(errors="replace")

    def run(self, *words, code=0, **more):
        done = invoke("--endpoints", self.endpoint, *words, **more)
        assert code in (None, done.exit_code), (done.output, done.exception)
        return done

    def ask(self, *words, code=0):
        done = self.run(self.service, *words, "-o", "json", code=code)
        assert done.stdout, (done.output, done.exception)
        return json.loads(done.stdout)

    def status(self):
        return self.ask("status", code=None)

    def wait_safe(self):
        wait_until(lambda: self.status()["safe"], "any one machine may die")
