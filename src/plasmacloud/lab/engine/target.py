"""The base class of targets, the systems that the lab tests.

A target defines how to start its nodes, and a few traits. All further interaction uses the public etcd protocol, except
with user-defined targets (`plasmacloud.lab.targets.service`).
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.engine.connection import Connection
from plasmacloud.lab.engine.etcd_connection import NodeApi
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.sandbox.network.namespaces import namespaces_problem


class NodeSpec(msgspec.Struct, frozen=True):
    """The name, addresses and data directory of one node."""

    name: str
    client: Address
    peer: Address
    data_dir: Path
    named_ports: tuple[tuple[str, int], ...] = ()
    """Further ports on the host of ``peer``, each with its name."""


class Target(ABC):
    """A system under test."""

    name: str
    describe: str

    @abstractmethod
    def missing(self) -> str | None:
        """Return why the target cannot run on this machine, or None if it can."""

    @abstractmethod
    def version(self) -> str:
        """Return the exact version under test, for the evidence."""

    @abstractmethod
    def traits(self) -> Traits:
        """Return the properties that determine which checks apply."""

    def thresholds(self, scenario: str) -> Mapping[str, float]:
        """Return this target's overrides for the thresholds of a scenario. Most targets have none."""
        return {}

    has_watches = True
    """Whether the target supports watches and leases."""
    names_leader = True
    """Whether the lab can find out which node is the leader."""
    joins_by_itself = False
    """Whether a joining node adds itself to the cluster and becomes a voter without operator action."""
    promotes_by_itself = False
    """Whether an added member is promoted to a voter automatically once it has caught up."""

    behind_proxies = False
    """Whether each node can be given its own addresses for its peers, so that every link can have a proxy."""

    port_names: tuple[str, ...] = ()
    """The names of the ports that each node needs beside its client and peer ports."""

    io_uring = False
    """Whether supervised nodes may use io_uring. If not, it appears unavailable, so that writes can be tracked."""

    rate_per_s = 800
    """The default number of writes per second."""
    op_timeout_ms = 250
    """The default client timeout for one write."""
    polls_s: tuple[float, float] | None = None
    """The status poll intervals in normal operation and around a fault. None selects the lab's defaults."""

    def lacks(self, scenario: str) -> str | None:
        """Return what the target lacks to run a scenario, or None if it can run it."""
        return None

    def uncuttable(self) -> str | None:
        """Return why the nodes cannot be partitioned on this machine, or None if they can."""
        problem = namespaces_problem()
        return f"no network namespaces: {problem}" if problem else None

    def adjusted(self, plan: ScenarioPlan) -> ScenarioPlan:
        """Return the plan with target-specific settings applied."""
        return plan

    def tracked_directories(self, node: NodeSpec) -> list[Path]:
        """Return the directories whose unsynced writes a power cut drops. Only the node may write to them."""
        return [node.data_dir]

    def client_ports(self, count: int) -> list[int]:
        return free_ports(count)

    def process(self, node: NodeSpec, argv: Sequence[str], log_path: Path) -> ManagedProcess:
        """Create the process of a node without starting it."""
        return ManagedProcess(node.name, argv, log_path=log_path)

    def initial_files(self, node: NodeSpec) -> Mapping[str, str]:
        """Return the text of each file that the data directory holds before the first start, by relative path."""
        return {}

    def connect(self, node: NodeSpec) -> Connection:
        return NodeApi(node.client.host, node.client.port)

    def with_learner_deadline(self, deadline_s: float) -> "Target":
        """Return the target configured to remove an absent learner after ``deadline_s``, if it supports that."""
        return self

    def released_as(self, program: Sequence[str]) -> "Target | None":
        """Return a target that runs the previous release using ``program``, or None if there is no such release."""
        return None

    def bootstrap_argv(self, node: NodeSpec) -> list[str]:
        """Return the command line of a node that bootstraps a single-node cluster."""
        return self.argv(node, [node])

    def join_argv(self, node: NodeSpec, members: Mapping[str, str], seeds: Sequence[NodeSpec]) -> list[str]:
        """Return the command line of an empty node that joins the cluster.

        ``members`` maps the names of all members, including the new one, to peer URLs. ``seeds`` are running members.
        Raises `ConfigError` if the target does not support membership changes.
        """
        raise ConfigError(f"target {self.name} does not support membership changes")

    def recovery_command(self, node: NodeSpec) -> list[str] | None:
        """Return the command that an operator runs on the stopped survivor before restarting it, if any."""
        return None

    def recovered_argv(self, node: NodeSpec, told: str) -> list[str]:
        """Return the command line that makes a survivor serve alone after the loss of quorum.

        ``told`` is the output of `recovery_command`. Raises `ConfigError` if the target does not support this.
        """
        raise ConfigError(f"{self.name} cannot be recovered from one survivor")

    def restart_argv(self, recovered: list[str]) -> list[str]:
        """Return the command line for later restarts of a node that was started with `recovered_argv`."""
        return recovered

    @abstractmethod
    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        """Return the command line of one cluster node, used for the first start and for every restart.

        The first argument must be the server executable, not a wrapper, because the lab signals that PID.
        """
