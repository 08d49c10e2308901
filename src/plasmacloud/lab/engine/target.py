"""What the lab must know to run a system: how to start a node, and a few traits. Nothing else.

A target says how its nodes are started. Everything after that goes through etcd's public protocol, the same for every
target but those that the user describes (`plasmacloud.lab.targets.service`).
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
from plasmacloud.lab.sandbox.network.namespaces import namespaces_problem


class NodeSpec(msgspec.Struct, frozen=True):
    """One node before it exists: a name, two addresses, a directory of its own."""

    name: str
    client: Address
    peer: Address
    data_dir: Path


class Target(ABC):
    """A system under test."""

    name: str
    describe: str

    @abstractmethod
    def missing(self) -> str | None:
        """Why the target cannot run here; None when it can."""

    @abstractmethod
    def version(self) -> str:
        """What exactly is under test, for the evidence."""

    @abstractmethod
    def traits(self) -> Traits:
        """What a judge must know."""

    def thresholds(self, scenario: str) -> Mapping[str, float]:
        """Thresholds of a scenario that are other for this target because it is made otherwise; most have none."""
        return {}

    has_watches = True
    """Watches and leases."""
    names_leader = True
    """Somebody can say which node leads."""
    joins_by_itself = False
    """A node that is started to join asks the cluster to add it, and becomes a voter, without anybody's help."""
    promotes_by_itself = False
    """A member that was added becomes a voter when it has caught up."""

    behind_proxies = False
    """Each node may find the others at addresses that only it has for them, so that a proxy can stand on every way."""

    io_uring = False
    """Supervised nodes may use io_uring. Otherwise they find it unavailable, so that their writes can be tracked."""

    rate_per_s = 800
    """Writes per second unless the user says otherwise."""
    op_timeout_ms = 250
    """How long a client waits for one write unless the user says otherwise."""
    polls_s: tuple[float, float] | None = None
    """Time between two status polls of a node, in quiet times and around a fault; None: the lab's own."""

    def lacks(self, scenario: str) -> str | None:
        """What the target would need for a scenario; None: nothing."""
        return None

    def uncuttable(self) -> str | None:
        """Why the network between the nodes cannot be cut here; None when it can."""
        problem = namespaces_problem()
        return f"no network namespaces: {problem}" if problem else None

    def adjusted(self, plan: ScenarioPlan) -> ScenarioPlan:
        """The plan with what the target itself decides."""
        return plan

    def tracked_directories(self, node: NodeSpec) -> list[Path]:
        """Return the directories whose unsynced writes a power cut drops. Only the node may write to them."""
        return [node.data_dir]

    def client_ports(self, count: int) -> list[int]:
        """The ports at which the nodes serve clients."""
        return free_ports(count)

    def process(self, node: NodeSpec, argv: Sequence[str], log_path: Path) -> ManagedProcess:
        """The process of a node; it is not started yet."""
        return ManagedProcess(node.name, argv, log_path=log_path)

    def connect(self, node: NodeSpec) -> Connection:
        """A new connection to a node."""
        return NodeApi(node.client.host, node.client.port)

    def with_learner_deadline(self, deadline_s: float) -> "Target":
        """The target, told to remove a learner that never came after so long; itself if it has no such policy."""
        return self

    def released_as(self, program: Sequence[str]) -> "Target | None":
        """The target with its last release, which ``program`` runs; None: the lab knows of no release of it."""
        return None

    def bootstrap_argv(self, node: NodeSpec) -> list[str]:
        """The command line of a node that founds a cluster alone."""
        return self.argv(node, [node])

    def join_argv(self, node: NodeSpec, members: Mapping[str, str], seeds: Sequence[NodeSpec]) -> list[str]:
        """The command line of an empty node that joins. ``members``: peer URLs by name of all members, the new one
        included; ``seeds``: members that run. Raises `ConfigError` for a target whose membership cannot change."""
        raise ConfigError(f"the members of {self.name} cannot change")

    def recovery_command(self, node: NodeSpec) -> list[str] | None:
        """What an operator runs on the stopped survivor before it is started again; None: nothing."""
        return None

    def recovered_argv(self, node: NodeSpec, told: str) -> list[str]:
        """The command line that makes a survivor of the loss of the majority serve alone. ``told``: the output of
        `recovery_command`. Raises `ConfigError` for a target that cannot."""
        raise ConfigError(f"{self.name} cannot be recovered from one survivor")

    def restart_argv(self, recovered: list[str]) -> list[str]:
        """The command line for later restarts of a node that was started with `recovered_argv`."""
        return recovered

    @abstractmethod
    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        """The command line of one node of a cluster. The same for the first start and for every restart.

        The first word is the server's own program, never a wrapper: signals and PIDs must be the server's.
        """
