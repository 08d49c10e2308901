"""Liveness checks after the fault phase: a healed majority must make progress, and then all members must converge.

The deadlines are in virtual time, generous, and scale with the run's election timeout. A cluster that misses one is
considered stuck.
"""

from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import StatusCode
from plasmacloud.sim.clients.workload import Workload
from plasmacloud.sim.cluster import Cluster
from plasmacloud.sim.node import MemberProcess, Node
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.violation import Violation

_SLICE_S = 0.25
_TIMEOUT_S = 40.0
_CALM_S = 1.0
_CALM_TIMEOUTS = 8.0
_EXTRA_ELECTION_TIMEOUTS = 60.0  # election timeouts added to the deadline


class Probe:
    """The waiter for one probe write or read."""

    def __init__(self) -> None:
        self.done = False
        self.failed = False

    def reply(self, _body: bytes) -> None:
        self.done = True

    def run(self) -> None:
        self.done = True

    def fail(self, _code: StatusCode, _message: str) -> None:
        self.failed = True


class Probes:
    """Checks that every given member, leader or not, can serve a write and a read."""

    def __init__(self) -> None:
        self._asked: dict[str, tuple[MemberProcess, Probe, Probe]] = {}

    def answered(self, nodes: list[Node]) -> bool:
        """Return whether all nodes have answered. Nodes that are unprobed, failed or restarted get a new probe."""
        return all([self._answered(node) for node in nodes])  # noqa: C419 - must not short-circuit

    def _answered(self, node: Node) -> bool:
        member, process = node.member, node.process
        if member is None or process is None:
            return False
        known = self._asked.get(node.name)
        if known is None or known[0] is not process or known[1].failed or known[2].failed:
            write, read = Probe(), Probe()
            self._asked[node.name] = (process, write, read)
            body = rpc_pb2.PutRequest(key=b"probe", value=node.name.encode()).SerializeToString()
            process.loop.enter(member.replica.submit, CommandKind.PUT, body, write)
            process.loop.enter(member.replica.read, read)
            return False
        return known[1].done and known[2].done


class Recovery:
    """The recovery phase of a run, which follows the fault phase."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        self._cluster = cluster
        self._workload = workload
        self._candidates: list[Node] = []
        self._timeout_s = _TIMEOUT_S + _EXTRA_ELECTION_TIMEOUTS * cluster.options.election_timeout_s

    def run(self) -> None:
        """Require progress from a healed majority, and then from all members."""
        cluster = self._cluster
        cluster.operator.active = False
        cluster.operator.cancel_requests()
        self._candidates = [node for node in cluster.intact() if not node.damaged]
        cluster.rng.shuffle(self._candidates)
        core: list[Node] = []
        self._extend(core)
        self._break_rest(core)
        self._heal(core)
        cluster.trace.note("", f"faults stop; healed: {' '.join(node.name for node in core)}")
        self._demand(core, "a healed majority makes progress")
        if cluster.violation is not None:
            return
        cluster.operator.active = True
        cluster.held_down.clear()
        self._heal(cluster.intact())
        cluster.trace.note("", "everybody is healed")
        self._demand(None, "all members catch up")
        self._workload.stop()
        if cluster.violation is None:
            self._settle()

    def _extend(self, core: list[Node]) -> list[Node]:
        """Add the fewest intact voters that make ``core`` a majority of every voter set, and return the added nodes.

        A pending membership change may take effect after this choice, in which case more nodes are needed.
        """
        cluster = self._cluster
        added: list[Node] = []
        for voters in cluster.observer.electorates():
            for node in self._candidates:
                chosen = [member for member in core if member.member_id in voters]
                if 2 * len(chosen) > len(voters):
                    break
                if node.member_id in voters and node not in core and node in cluster.intact():
                    core.append(node)
                    added.append(node)
        return added

    def _break_rest(self, core: list[Node]) -> None:
        cluster = self._cluster
        names = {node.name for node in core}
        for node in list(cluster.nodes.values()):
            if node.name not in names:
                cluster.held_down.add(node.name)
                if node.running:
                    cluster.kill(node, power_lost=cluster.rng.random() < 0.5)

    def _heal(self, nodes: list[Node]) -> None:
        cluster = self._cluster
        cluster.network.faulty = False
        cluster.held_down -= {node.name for node in nodes}
        for node in nodes:
            node.disk.on_step = None
            node.disk.capacity_bytes = None
            node.disk.false_install = None
            node.resume()
            cluster.start(node)

    def _demand(self, core: list[Node] | None, rule: str) -> None:
        """Run until the ``core`` nodes (None means all members) have caught up and serve requests, or fail ``rule``."""
        cluster = self._cluster
        world = cluster.world
        end_ns = world.now_ns + round(self._timeout_s * NS_PER_S)
        goal = None
        answered = self._workload.answered
        probes = Probes()
        while world.now_ns < end_ns and cluster.violation is None:
            world.run(world.now_ns + round(_SLICE_S * NS_PER_S))
            if core is not None:
                self._heal(self._extend(core))
            members = self._members() if core is None else self._members_of(core)
            leader = cluster.leader()
            if goal is None and leader is not None and self._workload.answered > answered + 3:
                goal = cluster.observer.commit
            quiet = core is not None or (cluster.operator.idle and not self._lingering())
            arrived = goal is not None and quiet and all(_has_applied(node, goal) for node in members)
            if arrived and probes.answered(members):
                return
        if cluster.violation is None:
            cluster.fail(
                Violation(
                    rule,
                    f"the cluster did not recover within {self._timeout_s:.0f} s: target index {goal}, "
                    f"{self._workload.answered - answered} requests answered, operator: {cluster.operator.describe()}, "
                    f"removed but not stopped: {' '.join(node.name for node in self._lingering()) or 'none'}; "
                    + "; ".join(_describe(node) for node in core or self._members()),
                )
            )

    def _members(self) -> list[Node]:
        """Return the intact nodes that belong to the latest configuration."""
        return self._members_of(self._cluster.intact())

    def _members_of(self, nodes: list[Node]) -> list[Node]:
        observer = self._cluster.observer
        return [node for node in nodes if observer.belongs(node.member_id)]

    def _lingering(self) -> list[Node]:
        """Return the removed members that have not yet learned of their removal and exited."""
        cluster = self._cluster
        return [node for node in cluster.intact() if cluster.observer.has_left(node.member_id)]

    def _settle(self) -> None:
        """Check that all members converge to the same state after the clients have stopped."""
        cluster = self._cluster
        world = cluster.world
        end_ns = world.now_ns + round(self._timeout_s * NS_PER_S)
        while world.now_ns < end_ns and cluster.violation is None:
            world.run(world.now_ns + NS_PER_S)
            nodes = [node for node in self._members() if node.member is not None]
            applied = {node.member.machine.applied_index for node in nodes if node.member is not None}
            whole = all(node.member is not None and node.member.machine.is_whole for node in nodes)
            if len(applied) == 1 and whole:
                for node in nodes:
                    assert node.member is not None
                    try:
                        cluster.observer.compare_states(node.member)
                    except Violation as violation:
                        cluster.fail(violation)
                self._keep_calm()
                try:
                    cluster.upgrades.check_risen()
                except Violation as violation:
                    cluster.fail(violation)
                return
        if cluster.violation is None:
            described = "; ".join(_describe(node) for node in self._members())
            cluster.fail(Violation("all members catch up", f"the idle members did not converge: {described}"))

    def _keep_calm(self) -> None:
        """Check that no member starts an election while the cluster is healthy and has a leader."""
        cluster = self._cluster
        observer, world = cluster.observer, cluster.world
        world.run(world.now_ns + round(_CALM_S * NS_PER_S))  # let a just-removed member learn of its removal
        before, conf = observer.candidacies, observer.latest_conf
        world.run(world.now_ns + round((_CALM_S + _CALM_TIMEOUTS * cluster.options.election_timeout_s) * NS_PER_S))
        if observer.candidacies != before and observer.latest_conf == conf and cluster.violation is None:
            described = "; ".join(_describe(node) for node in self._members())
            cluster.fail(Violation("a healthy cluster keeps its leader", f"a member started an election: {described}"))


def _has_applied(node: Node, index: int) -> bool:
    return node.member is not None and node.member.machine.applied_index >= index


def _describe(node: Node) -> str:
    if node.member is None:
        return f"{node.name} is not running ({node.exit})"
    raft = node.member.raft
    return (
        f"{node.name} is {raft.role.value} of term {raft.term}, applied {node.member.machine.applied_index}, "
        f"commit {raft.commit}, last {raft.last_index}"
    )
