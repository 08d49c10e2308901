"""The server processes of a target. They are signalled and stopped by PID, never by name."""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.engine.connection import Connection
from plasmacloud.lab.engine.server_logs import last_log_line
from plasmacloud.lab.engine.target import NodeSpec, Target
from plasmacloud.sandbox.disks.power_cuts import PowerCuts
from plasmacloud.sandbox.disks.small_disk import SmallDisk
from plasmacloud.sandbox.network.base import Network
from plasmacloud.sandbox.network.selection import NAMESPACES, choose, make_network

HOST = "127.0.0.1"


class Node:
    """One node of the cluster. ``incarnation`` counts its starts."""

    def __init__(self, spec: NodeSpec, process: ManagedProcess) -> None:
        self.spec = spec
        self.name = spec.name
        self.incarnation = 0
        self.process = process

    @property
    def running(self) -> bool:
        return self.process.running

    def start(self) -> int:
        """Start the server and return its PID. Call this on the main thread: children die with their parent thread."""
        assert self.process.argv, f"no command line is set for node {self.name}"
        self.process.start()
        self.incarnation += 1
        return self.process.pid


class Cluster:
    """All nodes of a target under test, on loopback addresses with allocated ports.

    ``members`` are the nodes that the scenario currently considers part of the cluster; steps that apply to "every
    node" use them. ``spares`` additional nodes get addresses and directories, for scenarios that change the membership.

    With ``cuttable``, each node is a host in a `network` that can be partitioned; that attribute is None if this
    machine cannot provide one. The ``network`` argument selects the mechanism (default: the best available).
    ``supervised`` allows making the nodes' syncs fail. ``cuts_power`` tracks unsynced writes so that `power_cuts` can
    drop them. ``small_disks`` gives each node a disk that can be filled up.
    """

    def __init__(
        self,
        target: Target,
        count: int,
        data_dir: Path,
        log_dir: Path,
        *,
        spares: int = 0,
        cuttable: bool = False,
        beside: Mapping[str, Sequence[int]] = MappingProxyType({}),
        network: str | None = None,
        supervised: bool = False,
        cuts_power: bool = False,
        small_disks: bool = False,
    ) -> None:
        names = [f"n{number}" for number in range(1, count + spares + 1)]
        ports = zip(target.client_ports(len(names)), free_ports(len(names), HOST), strict=True)
        specs = [
            NodeSpec(name, Address(HOST, client), Address(HOST, peer), data_dir / name, _named_ports(target))
            for name, (client, peer) in zip(names, ports, strict=True)
        ]
        self.target = target
        self.members = names[:count]
        self.network = _open_network(target, specs, beside, log_dir, network) if cuttable else None
        self.power_cuts = PowerCuts(log_dir)
        if supervised or cuts_power:
            self.power_cuts.enable(failing_syncs=supervised)
        self.disks: dict[str, SmallDisk] = {}
        self.nodes = {}
        for at, spec in enumerate(specs):
            seen = [_seen_from(spec, other, self.network) for other in specs]
            argv = [*self._inside(spec, cuts_power), *target.argv(seen[at], seen[:count])] if at < count else []
            process = target.process(spec, argv, log_dir / f"{spec.name}.log")
            process.pass_fds = (*process.pass_fds, *self.power_cuts.pass_fds)
            if small_disks:
                self.disks[spec.name] = SmallDisk(spec.name, spec.data_dir, log_dir)
                process.argv = [*self.disks[spec.name].inside(process.cwd), *process.argv]
            self.nodes[spec.name] = Node(spec, process)
            self._write_initial_files(spec)

    def _write_initial_files(self, spec: NodeSpec) -> None:
        directory = self.disks[spec.name].directory if spec.name in self.disks else spec.data_dir
        for name, text in self.target.initial_files(spec).items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text, encoding="utf-8")

    def _inside(self, spec: NodeSpec, cuts_power: bool) -> tuple[str, ...]:
        """Return the wrapper arguments that precede the command line of a node."""
        host = self.network.inside(spec.name) if self.network is not None else ()
        tracked = self.target.tracked_directories(spec) if cuts_power else []
        return *host, *self.power_cuts.inside(spec.name, *tracked, io_uring=self.target.io_uring)

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    def connect(self, name: str) -> Connection:
        """Open a new connection to a node. The caller must close it."""
        return self.target.connect(self.nodes[name].spec)

    @property
    def names(self) -> list[str]:
        return list(self.members)

    def running(self) -> list[str]:
        """Return the names of the members whose process is running."""
        return [name for name in self.members if self.nodes[name].running]

    def others(self, *names: str) -> list[str]:
        """Return the names of all members except ``names``."""
        return [name for name in self.members if name not in names]

    def outsiders(self) -> list[str]:
        """Return the names of the nodes that are not members."""
        return [name for name in self.nodes if name not in self.members]

    def prepare(self, name: str, argv: Sequence[str]) -> None:
        """Set the command line for subsequent starts of the node."""
        self.nodes[name].process.argv = list(argv)

    def wipe(self, name: str) -> None:
        """Delete the data directory of a stopped node."""
        node = self.nodes[name]
        assert not node.running, f"cannot wipe {name} while it is running"
        if node.spec.data_dir.exists():
            shutil.rmtree(node.spec.data_dir)

    def ended(self) -> list[str]:
        """Describe each member that has exited, with its exit status, last log line, lost writes and log path."""
        return [
            f"{name} exited with status {node.process.returncode}: "
            + (f"{words}; " if (words := last_log_line(node.process.log_path)) else "")
            + (f"its last power cut rolled back {files}; " if (files := self.power_cuts.rolled_back(name)) else "")
            + f"see {node.process.log_path}"
            for name, node in ((name, self.nodes[name]) for name in self.members)
            if node.incarnation and not node.running
        ]

    def processes(self) -> dict[str, ManagedProcess]:
        return {name: node.process for name, node in self.nodes.items()}

    def kill_all(self) -> None:
        """SIGKILL every process that still runs, and reap it."""
        problems: list[str] = []
        for node in self.nodes.values():
            try:
                node.process.kill()
            except PlasmaError as error:
                problems.append(str(error))
        for disk in self.disks.values():
            disk.close()
        self.power_cuts.close()
        if self.network is not None:
            self.network.close()
        if problems:
            raise PlasmaError("; ".join(problems))


def _named_ports(target: Target) -> tuple[tuple[str, int], ...]:
    return tuple((name, free_ports(1, HOST)[0]) for name in target.port_names)


def _open_network(
    target: Target,
    specs: Sequence[NodeSpec],
    beside: Mapping[str, Sequence[int]],
    log_dir: Path,
    wanted: str | None,
) -> Network | None:
    """Open a network with one host per node. Partitions never affect the lab's own loopback access to the nodes."""
    mechanism, _ = choose(wanted)
    if mechanism != NAMESPACES and not target.behind_proxies:
        return None
    log_dir.mkdir(parents=True, exist_ok=True)
    members = {spec.name: (spec.client.port, spec.peer.port, *dict(spec.named_ports).values()) for spec in specs}
    network = make_network(mechanism, {**members, **beside}, log_dir)
    network.open()
    return network


def _seen_from(node: NodeSpec, other: NodeSpec, network: Network | None) -> NodeSpec:
    """Return the spec of ``other`` with the addresses at which ``node`` reaches it. Both may be the same node."""
    if network is None or (node == other and network.listen(node.name) == HOST):
        return other
    client, peer = (Address(*network.reach(node.name, other.name, each.port)) for each in (other.client, other.peer))
    named = tuple((name, network.reach(node.name, other.name, port)[1]) for name, port in other.named_ports)
    return msgspec.structs.replace(other, client=client, peer=peer, named_ports=named)
