"""Hosts with real OVN in network namespaces, and the commands that tests run on them."""

import asyncio
import shlex

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.system_tools import environment
from plasmacloud.client import Client
from plasmacloud.lab.targets.prismnet.deployment import NetworkCloud, settled
from plasmacloud.lab.targets.prismnet.machines import GUESTS
from plasmacloud.sandbox.cloud.installation import write_config
from plasmacloud.sandbox.cloud.server import Server
from support.cli import invoke, run_program
from support.wait import wait_until


class Hosts(NetworkCloud):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.web_servers = {}
        self._programs = []

    def close(self):
        super().close()
        for server in (*self.web_servers.values(), *self._programs):
            server.kill()

    def add_host(self, name):
        """Start a machine with only the network role, in a cloud without TLS."""
        write_config(self.plan, machine := self.host_plan(name))
        self.servers[name] = Server(machine, self.site, self._logs / f"{name}-server.log")
        self.servers[name].start()

    def enter(self, line, code=0):
        files = self.plan.founder.tls
        tls = ("--cacert", files.authority, "--cert", files.certificate, "--key", files.key) if self.tls else ()
        done = invoke(*tls, "--timeout", "60s", "--endpoints", ",".join(self.endpoints), "network", *shlex.split(line))
        assert code in (None, done.exit_code), (line, done.output, done.exception)
        return done

    def on(self, machine, *words):
        return run_program([*self.site.inside(machine), *words], env=environment())

    def shell(self, machine, script):
        return asyncio.run(self.site.shell(machine, script))

    def spawn(self, machine, name, *words):
        """Run a program until the cloud closes, and return the file with its output."""
        log = self._logs / f"{machine}-{name}.log"
        self._programs.append(ManagedProcess(name, [*self.site.inside(machine), *map(str, words)], log_path=log))
        self._programs[-1].start()
        return log

    def nbctl(self, *words):
        remotes = ",".join(f"tcp:{self.site.address(host)}:6641" for host in GUESTS)
        return wait_until(
            lambda: (done := self.on("h1", "ovn-nbctl", f"--db={remotes}", *words)).returncode == 0 and done,
            "ovn-nbctl",
        ).stdout

    def fetch(self, machine, address, port):
        """Return the name of the machine that answers, or an empty string."""
        return self.on(machine, "curl", "-s", "--noproxy", "*", "-m", "0.7", f"http://{address}:{port}/").stdout

    def settle(self, also=lambda _: True):
        async def wait():
            async with Client(self.endpoints, tls=self.tls) as client:
                return await settled(client, also)

        return asyncio.run(wait())

    def serve(self, machine, port):
        (pages := self.data / machine).mkdir(exist_ok=True)
        (pages / "index.html").write_text(machine)
        argv = [*self.site.inside(machine), "busybox", "httpd", "-f", "-p", str(port), "-h", str(pages)]
        self.web_servers[machine, port] = ManagedProcess("httpd", argv, log_path=self._logs / f"{machine}-{port}.log")
        self.web_servers[machine, port].start()

    def carries(self):
        wait_until(
            lambda: self.fetch("a", "10.0.2.2", 80) and self.fetch("a", "192.0.2.1", 80), "a reaches c and outside"
        )


def count_packets(cloud, machine, match):
    """Start counting the packets that a machine's kernel receives. Return a function that says if there were any."""
    rule = f"table inet t {{ chain c {{ type filter hook input priority 0; {match} counter; }}; }}"
    assert cloud.on(machine, "nft", f"add table inet t; delete table inet t; {rule}").returncode == 0
    return lambda: "packets 0 " not in cloud.on(machine, "nft", "list table inet t").stdout


def arrives(cloud, source, machine, address, *flags):
    """Return whether the machine's kernel receives a packet for port 22, regardless of the reply."""
    received = count_packets(cloud, machine, "tcp dport 22")
    cloud.on(source, "curl", "--noproxy", "*", "-m", "0.7", *flags, f"http://{address}:22/")
    return received()
