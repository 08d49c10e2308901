"""The machines of a simulated cluster, with a process supervisor and a simulated operator.

The supervisor restarts processes that exit. The operator knows which disks are permanently lost (`ruined`) and replaces
those members as the manual describes: the member is removed and a new one joins on a new machine. The operator makes
one change at a time and never leaves fewer intact voters than a majority. A cluster that has lost more than that may
lose data under any protocol, so such a run would prove nothing.
"""

import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.chainfire.bootstrap.identity import take_identity
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.membership.peer_identity import MemberRejected
from plasmacloud.chainfire.membership.policy import PolicyConfig
from plasmacloud.chainfire.running_member import ReplicaFailed, RunningMember
from plasmacloud.chainfire.state.cluster_version import FIRST
from plasmacloud.chainfire.state.member_commands import (
    AddMember,
    CommandKind,
    MemberCommand,
    RemoveMember,
    encode_member_command,
)
from plasmacloud.chainfire.state.members import ClusterIdentity, Member, Membership, found_cluster
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft_storage.wal_errors import CorruptLog
from plasmacloud.rpc.status import StatusCode
from plasmacloud.sim.invariants.execution import check_executed
from plasmacloud.sim.invariants.leader import LeaderInvariants, watched_members
from plasmacloud.sim.invariants.observer import Observer
from plasmacloud.sim.node import ClusterContext, Node
from plasmacloud.sim.observed_transport import watched_transport
from plasmacloud.sim.options import FaultKind, Options
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.loop import SimLoop
from plasmacloud.sim.runtime.network import Network
from plasmacloud.sim.runtime.trace import Trace
from plasmacloud.sim.state_tampering import StateTampering
from plasmacloud.sim.upgrades import TooOld, Upgrades
from plasmacloud.sim.violation import Violation

_PEER_PORT = 2380
_CLIENT_PORT = 2379
_SUPERVISOR_S = 0.5
_OPERATOR_S = 1.0


class Cluster:
    """A simulated cluster. ``violation`` holds the first rule violation, which stops the simulation."""

    def __init__(self, options: Options, member_class: type[RunningMember] = RunningMember) -> None:
        self.options = options
        self.world = World()
        self.trace = Trace(self.world)
        self.observer = Observer(self.trace)
        self.authority = LeaderInvariants(self.observer, self.fail)
        self.observer.on_begin = self.authority.begins
        self.upgrades = Upgrades(self)
        self.observer.on_version = self.upgrades.has_version
        self.authority.on_proposal = lambda data, raft: self.upgrades.proposed(data, raft.conf.all_members(), raft.id)
        self.violation: Violation | None = None
        self.rng = random.Random(f"cluster/{options.seed}")
        self.nodes: dict[str, Node] = {}
        self.ruined: set[str] = set()  # machines whose data is or may be lost
        self.retired: set[str] = set()  # machines whose member has left
        self.amnesiacs: set[str] = set()  # machines wrongly restarted with an empty or outdated disk
        self.held_down: set[str] = set()  # machines that must not be started for now
        self.on_death: Callable[[Node], None] = lambda _: None
        self.network = Network(
            self.world,
            options.network,
            random.Random(f"network/{options.seed}"),
            self.trace,
            lambda name: name in self.nodes and self.nodes[name].reachable,
        )
        self._context = ClusterContext(
            world=self.world,
            network=self.network,
            trace=self.trace,
            disk_options=options.disk,
            transport=partial(watched_transport, self.observer, self.authority, self.fail, options.peers),
            member_class=watched_members(member_class, self.fail, self._executed),
            observe=self._observe,
            ended=self._ended,
            died=self._died,
            starts=self.upgrades.starts,
        )
        self.operator = Operator(self)
        self.tampering = StateTampering(self)

    # Machines

    def found(self) -> None:
        """Create and start the initial members."""
        names = [f"n{i}" for i in range(1, self.options.members + 1)]
        identity = found_cluster(",".join(f"{name}={name}:{_PEER_PORT}" for name in names), f"sim-{self.options.seed}")
        old = FaultKind.UPGRADE in self.options.mean_gap_s
        for name in names:
            node = self.add_machine(name, self.config(name, identity.member(name), identity))
            if old:
                self.upgrades.install(node, FIRST)
        if old:
            self.upgrades.begin()
        for name in names:
            self.nodes[name].start()

    def config(
        self, name: str, member: Member, cluster: ClusterIdentity, contacts: tuple[Member, ...] = ()
    ) -> ServerConfig:
        """Return the server configuration for a member on the machine ``name``."""
        options = self.options
        return ServerConfig(
            member=member,
            cluster=cluster,
            contacts=contacts,
            data_dir=Path("/data"),
            listen_client=Address(name, _CLIENT_PORT),
            listen_peer=Address(name, _PEER_PORT),
            advertise_client=(f"http://{name}:{_CLIENT_PORT}",),
            policy=PolicyConfig(round_s=options.election_timeout_s),
            election_timeout_s=options.election_timeout_s,
            heartbeat_interval_s=options.heartbeat_interval_s,
            request_timeout_s=options.request_timeout_s,
            checkpoint_interval_s=options.checkpoint_interval_s,
            corrupt_check_s=options.check_s,
            tuning=options.tuning,
        )

    def add_machine(self, name: str, config: ServerConfig) -> Node:
        """Add a machine without starting it."""
        node = Node(self._context, name, config, random.Random(f"node/{self.options.seed}/{name}"))
        node.clock_rate = 1.0 + self.options.clock_drift * node.rng.uniform(-1.0, 1.0)
        node.wall_offset_ns = node.rng.randrange(-NS_PER_S, NS_PER_S)
        self.nodes[name] = node
        return node

    def start(self, node: Node) -> None:
        """Start the node's process, unless it is already running or must stay down."""
        if not node.running and node.name not in self.held_down | self.ruined | self.retired:
            node.start()

    def kill(self, node: Node, *, power_lost: bool) -> None:
        """Kill the node's process, or cut the power of its machine."""
        self.trace.note(node.name, "loses power" if power_lost else "is killed")
        process = node.process
        node.end(power_lost=power_lost)
        if process is not None:
            self.on_death(node)

    def ruin(self, node: Node) -> None:
        """Stop the node and mark its data as permanently lost."""
        if node.running:
            self.kill(node, power_lost=True)
        self.ruined.add(node.name)
        self.observer.forgets(node.member_id)

    def restart_later(self, node: Node, after_s: float) -> None:
        self.world.after(round(after_s * NS_PER_S), self.start, node)

    # Queries

    def alive(self) -> list[Node]:
        """Return the nodes whose process accepts requests, including paused ones."""
        return [node for node in self.nodes.values() if node.member is not None]

    def leader(self) -> Node | None:
        """Return the running leader with the highest term, if there is one."""
        leaders = [node for node in self.alive() if node.member is not None and node.member.replica.is_leader]
        return max(leaders, key=lambda node: node.member.raft.term, default=None)  # type: ignore[union-attr]

    def intact(self) -> list[Node]:
        """Return the nodes that have neither lost their data nor left the cluster."""
        return [node for node in self.nodes.values() if node.name not in self.ruined | self.retired]

    def node_of(self, member_id: int) -> Node | None:
        return next((node for node in self.nodes.values() if node.member_id == member_id), None)

    def can_spare(self, node: Node) -> bool:
        """Return whether every possible voter set keeps an intact majority if this node loses its data."""
        lost = {other.member_id for other in self.nodes.values() if other.damaged or other.name in self.ruined}
        lost.add(node.member_id)
        leaving = self.operator.asked_to_leave
        conf = self.observer.latest_conf
        # All learners may be promoted at any moment, or a single one, possibly in place of the voter that it replaces.
        electorates = [*self.observer.electorates(), conf.voters | conf.learners]
        for learner in sorted(conf.learners):
            electorates.append(conf.voters | {learner})
            electorates += [conf.voters - {voter} | {learner} for voter in self._replaced_by(learner)]
        electorates += [voters - leaving for voters in electorates if voters & leaving]
        return all(2 * len(voters - lost) > len(voters) for voters in electorates)

    def _replaced_by(self, learner: int) -> list[int]:
        """Return the ID of the member that a learner will replace, as a list that is empty if none is known."""
        states = [node.member.machine.cluster for node in self.nodes.values() if node.member is not None]
        return sorted({state.replaced_by(learner) for state in states} - {0})

    # Event handlers

    def _observe(self, node: Node, loop: SimLoop, member: RunningMember | None) -> None:
        """Check a process after each event loop iteration. ``member`` is None until it has opened its data."""
        if loop.errors:
            context = loop.errors.pop(0)
            error = context.get("exception")
            if not isinstance(error, StorageError):
                self.fail(Violation("no defect", f"{node.name}: {context.get('message')}: {error!r}"), error)
        if member is not None and self.violation is None:
            try:
                self.observer.look(member)
            except Violation as violation:
                self.fail(violation)

    def _executed(self, *what: Any) -> None:
        """Check an entry that a member has just applied."""
        try:
            check_executed(self.observer.model, *what)
        except Violation as violation:
            self.fail(violation)

    def fail(self, violation: Violation, cause: object = None) -> None:
        """Record a rule violation and stop the run."""
        if self.violation is None:
            if isinstance(cause, BaseException):
                violation.__cause__ = cause
            self.violation = violation
            self.trace.note("", f"violated: {violation}")
        self.world.stop()

    def _died(self, node: Node) -> None:
        """Handle a crash during startup. Half of these crashes are power losses."""
        self.trace.count("false starts")
        self.kill(node, power_lost=node.disk.coin())
        self.restart_later(node, _SUPERVISOR_S)

    def _ended(self, node: Node, error: BaseException | None) -> None:
        """Handle a process that exited without being killed."""
        self.on_death(node)
        self.trace.count("processes that ended by themselves")
        if isinstance(error, TooOld):
            try:
                self.upgrades.met(node, error)
            except Violation as violation:
                self.fail(violation)
            self.restart_later(node, _SUPERVISOR_S)
        elif node.name in self.amnesiacs:
            self.trace.count("members without memory that were sent away", int(isinstance(error, MemberRejected)))
        elif isinstance(error, MemberRejected):
            if self.observer.has_left(node.member_id):
                self.retired.add(node.name)
                return
            self.fail(Violation("no healthy member is refused", f"{node.name}: {error}"), error)
        elif isinstance(error, ReplicaFailed) or (
            error is not None and not isinstance(error, StorageError | ConfigError)
        ):
            self.fail(Violation("no defect", f"{node.name}: {error}"), error)
        elif isinstance(error, CorruptLog) and not node.damaged:
            self.fail(Violation("no healthy disk is rejected", f"{node.name}: {error}"), error)
        elif isinstance(error, StorageError) and node.damaged:
            self.ruin(node)
        elif error is not None and not node.had_disk_error:
            self.fail(Violation("no healthy disk is rejected", f"{node.name}: {error}"), error)
        else:
            self.restart_later(node, _SUPERVISOR_S)


class Operator:
    """A simulated operator that replaces lost machines and makes one membership change at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._joining: str | None = None  # the machine for which a MEMBER_ADD is pending
        self._wanted = 0  # number of machines still to add
        self._leaving: set[str] = set()  # machines whose members are to be removed
        self._surely_replaced: set[str] = set()  # those of them that must be replaced by a new member
        self._replaces = 0  # the member that the joining one replaces in a joint change
        self._machines = cluster.options.members
        self._busy = False
        self.active = True
        self.asked_to_leave: set[int] = set()  # members whose removal was requested and may have happened

    def start(self) -> None:
        """Start the operator's periodic checks."""
        self._cluster.world.after(round(_OPERATOR_S * NS_PER_S), self._round)

    def add_member(self) -> None:
        self._wanted += 1

    def remove_member(self, node: Node) -> None:
        self._leaving.add(node.name)

    def replace_member(self, node: Node) -> None:
        """Queue the replacement of a member by a new one in a single joint change."""
        self._leaving.add(node.name)
        self._surely_replaced.add(node.name)

    def cancel_requests(self) -> None:
        """Cancel queued additions and removals. Lost members are still replaced."""
        self._wanted = 0
        self._leaving.clear()

    @property
    def idle(self) -> bool:
        """Whether the operator has no pending work."""
        altered = self._cluster.tampering.pending()
        return not (self._wanted or self._leaving or self._joining or self._to_replace() or altered)

    def describe(self) -> str:
        """Return a summary of the pending work."""
        lost = [node.name for node in self._to_replace()]
        altered = self._cluster.tampering.pending()
        return (
            f"to add {self._wanted}, leaving {sorted(self._leaving)}, joining {self._joining}, lost {lost}, "
            f"altered {altered}"
        )

    def _to_replace(self) -> list[Node]:
        cluster = self._cluster
        return [
            node
            for name, node in cluster.nodes.items()
            if name in cluster.ruined and cluster.observer.belongs(node.member_id)
        ]

    def _round(self) -> None:
        cluster = self._cluster
        cluster.world.after(round(_OPERATOR_S * NS_PER_S), self._round)
        leader = cluster.leader()
        if not self.active or self._busy or leader is None or leader.paused or leader.member is None:
            return
        self._find_place(leader)
        conf = leader.member.raft.conf
        if conf.joint:
            return
        if not cluster.observer.belongs(self._replaces) or (not conf.learners and self._joining is None):
            self._replaces = 0
        lost = [node for node in self._to_replace() if node.member_id != self._replaces]
        if lost:
            if self._replace(lost[0], conf):
                return
            if lost[0].member_id in conf.voters:
                self._wanted += 1
            self._remove(leader, lost[0])
        elif conf.learners:
            return  # one change at a time
        elif self._joining is not None:
            place = AddMember((Address(self._joining, _PEER_PORT),), self._joining, replaces=self._replaces)
            self._ask(leader, CommandKind.MEMBER_ADD, place)
        elif self._wanted:
            self._wanted -= 1
            self._join()
        elif self._leaving:
            node = cluster.nodes[min(self._leaving)]
            self._leaving.discard(node.name)
            leaves = node.member_id in conf.voters and len(conf.voters) > 1 and cluster.can_spare(node)
            if leaves and not self._replace(node, conf):
                self._remove(leader, node)

    def _join(self) -> None:
        self._machines += 1
        self._joining = f"n{self._machines}"

    def _replace(self, node: Node, conf: ConfState) -> bool:
        """Start replacing a voter through a joint change, if that was requested or else with probability 0.5."""
        busy = self._joining is not None or conf.learners or node.member_id not in conf.voters
        if busy or (node.name not in self._surely_replaced and self._cluster.rng.random() < 0.5):
            return False
        self._replaces = node.member_id
        self.asked_to_leave.add(node.member_id)
        self._join()
        return True

    def _remove(self, leader: Node, node: Node) -> None:
        self.asked_to_leave.add(node.member_id)
        self._ask(leader, CommandKind.MEMBER_REMOVE, RemoveMember(node.member_id))

    def _ask(self, node: Node, kind: CommandKind, command: MemberCommand) -> None:
        member, process = node.member, node.process
        assert member is not None
        assert process is not None
        self._cluster.trace.note("operator", f"asks {node.name}: {kind.name} {command}"[:150])
        self._busy = True
        answer = Answer(self._answered)
        process.loop.enter(member.replica.submit, kind, encode_member_command(command), answer)
        self._cluster.world.after(3 * NS_PER_S, answer.give_up)

    def _answered(self, problem: str) -> None:
        self._busy = False
        if problem:
            self._cluster.trace.note("operator", f"is told: {problem}"[:150])

    def _find_place(self, leader: Node) -> None:
        """Start the joining machine as soon as the cluster has registered its member."""
        name, cluster = self._joining, self._cluster
        if name is None or leader.member is None:
            return
        machine = leader.member.machine
        found = next((member for member in machine.cluster.members if member.peer.host == name), None)
        if found is None:
            return
        self._joining = None
        mine = Member(id=found.id, name=name, peers=found.peers)
        empty = ClusterIdentity(cluster_id=0, members=())
        node = cluster.add_machine(name, cluster.config(name, mine, empty))
        membership = Membership(machine.cluster.cluster_id, found.id, tuple(machine.cluster.members))
        node.config = take_identity(node.config, membership, disk=node.disk)
        cluster.trace.count("joined")
        cluster.start(node)


class Answer(msgspec.Struct):
    """The waiter for an operator request. ``told`` receives the error text, which is empty on success."""

    told: Callable[[str], None]
    done: bool = False

    def reply(self, _body: bytes) -> None:
        self._tell("")

    def fail(self, code: StatusCode, message: str) -> None:
        self._tell(f"{code.name} {message}")

    def give_up(self) -> None:
        """Report a timeout, unless a response has already arrived."""
        self._tell("nothing")

    def _tell(self, problem: str) -> None:
        if not self.done:
            self.done = True
            self.told(problem)
