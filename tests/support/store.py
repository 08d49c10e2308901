"""Real key-value stores for tests: ChainFire, and etcd for comparison. Each member is a process on loopback.

Typical use::

    with ChainFire(tmp_path) as store, store.client() as client:
        client.put("key", "value")
"""

import signal
from pathlib import Path

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import ClientError, SyncClient, Unavailable
from reference_etcd import etcd_binary
from support.cli import PLASMA
from support.wait import DEADLINE_S, wait_until

SERVE = [*PLASMA, "chainfire", "serve"]
SLOW_TIMERS = ("--election-timeout", "650ms", "--heartbeat-interval", "200ms")
"""The slowest timers with which ChainFire still grants leases of one second."""
STEADY_TIMERS = ("--election-timeout", "5s", "--heartbeat-interval", "200ms")
"""Timers for tests that an unplanned election would disturb. Leases then last at least eight seconds."""
PRODUCTION_TIMERS = ()
READY = "ready to serve clients"


class Node:
    """A ChainFire member. ``client`` and ``peer`` are its addresses, and ``flags`` apply from its next start."""

    def __init__(self, name, directory, client_port, peer_port, flags=()):
        self.name = name
        self.client = f"127.0.0.1:{client_port}"
        self.peer = f"127.0.0.1:{peer_port}"
        self.data_dir = directory / name
        self.log_path = directory / f"{name}.log"
        self.flags = list(map(str, flags))
        self.program = list(PLASMA)
        self.process = None

    def argv(self, initial_cluster):
        return [
            *(*self.program, "chainfire", "serve"),
            *("--name", self.name, "--data-dir", str(self.data_dir)),
            *("--listen-client", self.client, "--listen-peer", self.peer),
            *("--initial-cluster", initial_cluster, *self.flags),
        ]

    @property
    def running(self):
        return self.process is not None and self.process.running

    @property
    def log(self):
        """The member's output since its first start."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def wait_for_log(self, text, *, times=1):
        """Wait until the log contains ``text`` that many times. Fail immediately if the member exits first."""

        def logged():
            exited = self.process is not None and not self.process.running
            count = self.log.count(text)
            assert count >= times or not exited, f"{self.name} exited:\n{self.log[-3000:]}"
            return count >= times

        wait_until(logged, f"{text!r} in the log of {self.name}", explain=lambda: self.log[-3000:])


class Store:
    """The members n1, n2, ... of a store with the etcd API. A ``with`` block starts them and finally kills them.

    Every member gets ``flags``. If these enable TLS, ``tls`` is the `ClientTls` with which this object connects.
    """

    node_type = Node

    def __init__(self, directory, members=1, flags=(), *, tls=None):
        self.tls = tls
        ports = free_ports(2 * members)
        self.nodes = [
            self.node_type(f"n{i + 1}", Path(directory), ports[2 * i], ports[2 * i + 1], flags) for i in range(members)
        ]
        self.initial_cluster = ",".join(f"{node.name}={node.peer}" for node in self.nodes)

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    @property
    def endpoints(self):
        return [node.client for node in self.nodes]

    @property
    def address(self):
        """The value for ``--endpoints``."""
        return ",".join(self.endpoints)

    def node_at(self, endpoint):
        return self.nodes[self.endpoints.index(endpoint)]

    def client(self, *nodes, timeout=DEADLINE_S, **options):
        """Return a `SyncClient` for the given members, or for all."""
        return SyncClient([node.client for node in nodes or self.nodes], timeout=timeout, tls=self.tls, **options)

    def launch(self, node):
        """Start a member without waiting for it."""
        node.process = ManagedProcess(node.name, node.argv(self.initial_cluster), log_path=node.log_path)
        node.process.start()
        return node.process

    def start(self, *nodes):
        """Start the given members, or all, and wait until they serve clients."""
        raise NotImplementedError

    def stop(self):
        """Kill the members that still run. Their data remains, so `start` brings the store back."""
        for node in self.nodes:
            if node.process is not None:
                node.process.kill()

    def kill(self, *nodes):
        """Send SIGKILL to the given members at the same time, and reap them."""
        for node in nodes:
            node.process.signal(signal.SIGKILL)
        for node in nodes:
            assert node.process.wait(DEADLINE_S) == -signal.SIGKILL

    def terminate(self, node, signum=signal.SIGTERM):
        """Shut a member down and return its exit status."""
        node.process.signal(signum)
        return node.process.wait(DEADLINE_S)

    def freeze(self, *nodes):
        """Suspend the given members. They stop answering, but their connections stay open."""
        for node in nodes:
            node.process.signal(signal.SIGSTOP)
        wait_until(lambda: all(node.process.proc_state() == "T" for node in nodes), "the members are suspended")

    def thaw(self, *nodes):
        for node in nodes:
            node.process.signal(signal.SIGCONT)

    def heal(self):
        """Thaw the frozen members, restart the dead ones, and wait until all serve clients again."""
        self.thaw(*(node for node in self.nodes if node.running))
        if dead := [node for node in self.nodes if not node.running]:
            self.start(*dead)
        self.wait_serving()

    def wait_serving(self, *nodes):
        """Wait until the given members, or all, answer linearizable reads and have published their names."""
        nodes = nodes or self.nodes

        def serves(node):
            assert node.running, f"{node.name} exited:\n{node.log[-3000:]}"
            with self.client(node, timeout=5.0) as client:
                client.get("ready")
                return {member.name for member in client.member_list().members} >= {each.name for each in nodes}

        for node in nodes:
            wait_until(lambda node=node: serves(node), f"{node.name} serves clients", tolerate=ClientError)

    def leader(self):
        """Wait until all running members name the same running member as their leader, and return it."""

        def agreed_leader():
            with self.client(timeout=5.0) as client:
                statuses = {node: client.status(node.client) for node in self.nodes if node.running}
            leaders = {status.leader for status in statuses.values()}
            return next((node for node, status in statuses.items() if leaders == {status.header.member_id}), None)

        return wait_until(agreed_leader, "the members agree on a leader", tolerate=Unavailable)

    def followers(self):
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def dump(self, node):
        """Read one member's contents without a quorum, as ``{key: (value, version, mod_revision)}``."""
        with self.client(node) as client:
            contents = client.get(b"\0", range_end=b"\0", serializable=True)
        return {kv.key: (kv.value, kv.version, kv.mod_revision) for kv in contents.kvs}

    def wait_converged(self):
        """Wait until all running members have the same contents, and return these."""

        def equal_dumps():
            dumps = [self.dump(node) for node in self.nodes if node.running]
            return all(dump == dumps[0] for dump in dumps) and dumps

        return wait_until(equal_dumps, "all members have the same contents")[0]


class ChainFire(Store):
    """A ChainFire cluster. ``flags`` take precedence over ``timers``."""

    def __init__(self, directory, members=1, flags=(), *, tls=None, timers=SLOW_TIMERS):
        super().__init__(directory, members, [*timers, "--log-level", "debug", *flags], tls=tls)

    def start(self, *nodes):
        earlier_starts = {node: node.log.count(READY) for node in nodes or self.nodes}
        for node in earlier_starts:
            self.launch(node)
        for node, count in earlier_starts.items():
            node.wait_for_log(READY, times=count + 1)


class EtcdNode(Node):
    def argv(self, initial_cluster):
        client, peer = f"http://{self.client}", f"http://{self.peer}"
        return [
            *(str(etcd_binary()), "--name", self.name, "--data-dir", str(self.data_dir)),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", initial_cluster.replace("=", "=http://")),
            *("--log-level", "error", "--unsafe-no-fsync", *self.flags),
        ]


class Etcd(Store):
    """A cluster of the reference etcd. Starting it skips the test if etcd is not installed."""

    node_type = EtcdNode

    def start(self, *nodes):
        for node in nodes or self.nodes:
            self.launch(node)
        self.wait_serving(*nodes)
