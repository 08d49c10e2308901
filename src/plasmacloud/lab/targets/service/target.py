"""The lab target for a service that a target file describes."""

import hashlib
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.process_tree import ServiceProcess
from plasmacloud.lab.engine.plan import TARGET_FILE, ScenarioPlan, Traits
from plasmacloud.lab.engine.ports import check_free
from plasmacloud.lab.engine.target import NodeSpec, Target
from plasmacloud.lab.targets.service.connection import ServiceConnection, ServiceContext
from plasmacloud.lab.targets.service.definition import MEMBER, Definition, milliseconds, words
from plasmacloud.lab.targets.service.placeholders import fill, fill_all, named, quoted, values_for
from plasmacloud.lab.targets.service.python_class import load_class
from plasmacloud.lab.targets.service.requirements import Capabilities, lacking

HERE: Final = "target_folder"
"""The plan option that holds the folder to which the target file's paths are relative."""
_HOST: Final = "127.0.0.1"
_POLLS_S: Final = (0.1, 0.02)
_COMMAND_POLLS_S: Final = (0.5, 0.2)


class ServiceTarget(Target):
    """A parsed target file, plus one scenario's state of the service: its nodes, keys and processes."""

    has_watches = False

    def __init__(self, definition: Definition, text: str, here: Path) -> None:
        self.definition = definition
        self.name = definition.name
        self.describe = f"described in a file in {here}"
        # A setup step gives all nodes one list of addresses, whereas proxies need a different list for each node.
        self.behind_proxies = definition.setup_step is None
        self.port_names = definition.ports
        self.io_uring = definition.io_uring
        self.rate_per_s = definition.load.rate
        self.op_timeout_ms = milliseconds(definition.load.timeout)
        client = load_class(definition.python, here) if definition.python else None
        self.context = ServiceContext(definition, client)
        self._abilities = Capabilities(definition, class_leads=hasattr(client, "leads"))
        self.names_leader = self._abilities.leader and definition.nodes > 1
        leader = definition.leader
        self.polls_s = _COMMAND_POLLS_S if definition.ready.command or (leader and leader.command) else _POLLS_S
        self._text = text
        self._here = here
        self._seen_from: dict[str, Sequence[NodeSpec]] = {}  # the cluster's addresses as seen from each node

    def missing(self) -> str | None:
        program = self._program()
        if shutil.which(program) is None:
            return f"program {program} was not found"
        try:
            check_free(_HOST, dict.fromkeys(self._fixed_ports(), self.name), hint="")
        except ConfigError as error:
            return str(error)
        return None

    def version(self) -> str:
        line = words(self.definition.start, shell=self.definition.shell)
        program = next((word for word in line if not word.startswith("-") and word != "{python}"), line[0])
        said = self.definition.version or Path(program).name
        return f"{said}, file {hashlib.sha256(self._text.encode()).hexdigest()[:12]}"

    def traits(self) -> Traits:
        definition = self.definition
        timeout = definition.leader.timeout if definition.leader is not None else ""
        return Traits(
            term_lags=False,
            graceful_statuses=definition.clean_exit,
            election_timeout_ms=milliseconds(timeout) if timeout else 0,
            numbered=False,
            separate_nodes=self.reads_every_node,
            linearizable=definition.read is not None and definition.read.linearizable,
        )

    @property
    def reads_every_node(self) -> bool:
        """Whether there are several nodes and each serves reads from its local copy."""
        read, local = self.definition.read, self.definition.local
        return self.definition.nodes > 1 and (local is not None or read is None or read.every_node)

    def thresholds(self, scenario: str) -> Mapping[str, float]:
        limits = self.definition.thresholds
        outage_ms = milliseconds(limits.outage)
        return {
            "rto_max_ms": outage_ms,
            "rto_max_election_timeouts": outage_ms / max(1, self.traits().election_timeout_ms),
            "step_down_max_ms": outage_ms,
            "return_gap_max_ms": outage_ms,
            "resume_max_ms": outage_ms,
            "converge_max_ms": milliseconds(limits.rejoin),
            "rejoin_max_ms": milliseconds(limits.rejoin),
            "traffic_min": min(200, self.rate_per_s),
        }

    def lacks(self, scenario: str) -> str | None:
        return lacking(scenario, self._abilities)

    def uncuttable(self) -> str | None:
        problem = lacking("partition", self._abilities)
        return problem if problem or self.definition.setup_step is None else super().uncuttable()

    def adjusted(self, plan: ScenarioPlan) -> ScenarioPlan:
        deadline_ms = max(plan.thresholds.get(name, 0) for name in ("rto_max_ms", "rejoin_max_ms", "converge_max_ms"))
        return msgspec.structs.replace(
            plan,
            nodes=self.definition.nodes,
            min_traffic=min(plan.min_traffic, 2 * plan.rate_per_s),
            recovery_deadline_s=max(plan.recovery_deadline_s, 1.5 * deadline_ms / 1000),
            options={**plan.options, TARGET_FILE: self._text, HERE: str(self._here)},
        )

    def fit_load(self, scenario: str) -> str:
        """Reduce the load if it would saturate the scenario's links. Returns a note about the change, or ""."""
        return ""

    def tracked_directories(self, node: NodeSpec) -> list[Path]:
        """Return no directories if a client command uses ``{dir}``, because the lab cannot track its syncs."""
        requests = (self.definition.write, self.definition.read, self.definition.local)
        commands = " ".join(word for request in requests if request is not None for word in words(request.command))
        return [] if "dir" in named(commands) else [node.data_dir]

    def client_ports(self, count: int) -> list[int]:
        return self._fixed_ports() or free_ports(count, _HOST)

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        self._seen_from[node.name] = tuple(cluster)
        _, *rest = words(self.definition.start, shell=self.definition.shell)
        values = self._values(node.name, cluster)
        return [self._program(), *fill_all(rest, quoted(values) if self.definition.shell else values)]

    def process(self, node: NodeSpec, argv: Sequence[str], log_path: Path) -> ManagedProcess:
        values = self._values(node.name, self._seen_from[node.name])
        env = {name: fill(value, values) for name, value in self.definition.env.items()}
        return ServiceProcess(
            node.name, argv, log_path=log_path, env=env, folder=node.data_dir.absolute(), started=self.context.started
        )

    def initial_files(self, node: NodeSpec) -> Mapping[str, str]:
        return {
            name: fill(template, self._values(node.name, self._seen_from[node.name]))
            for name, template in self.definition.files.items()
        }

    def connect(self, node: NodeSpec) -> ServiceConnection:
        """Return a connection from the lab, which reaches every node on loopback."""
        names = [*self._seen_from]
        cluster = [_on_loopback(self._seen_from[name][at]) for at, name in enumerate(names)]
        values = self._values(node.name, cluster)
        return ServiceConnection(node, names.index(node.name) + 1, values, self.context)

    def setup_values(self, name: str, member: str) -> dict[str, str]:
        """Return the setup step's placeholder values, with all nodes' addresses as seen from node ``name``."""
        return self._values(name, self._seen_from[name], member)

    async def is_fully_replicated(self, node: NodeSpec) -> bool:
        """Return whether the node reports full replication. A target file cannot express this, so assume it does."""
        return True

    def _values(self, name: str, cluster: Sequence[NodeSpec], member: str = "") -> dict[str, str]:
        """Return the placeholder values for a node."""
        node = next(each for each in cluster if each.name == name)
        separator = "," if member else self.definition.member_separator
        member = member or self.definition.member or MEMBER
        return values_for(node, cluster, member, self._here, sys.executable, separator)

    def _program(self) -> str:
        """Return the program's name or path. A relative path is resolved against the target file's folder."""
        line = words(self.definition.start, shell=self.definition.shell)
        program = fill(line[0], {"here": str(self._here), "python": sys.executable})
        return str(self._here / program) if "/" in program else program

    def _fixed_ports(self) -> list[int]:
        first = self.definition.port
        return list(range(first, first + self.definition.nodes)) if first else []


def _on_loopback(node: NodeSpec) -> NodeSpec:
    return msgspec.structs.replace(node, client=Address(_HOST, node.client.port), peer=Address(_HOST, node.peer.port))
