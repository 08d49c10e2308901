"""Simulates state divergence that no disk checksum can detect, and checks which members are reported as corrupt.

Only the state summary that a member records (`chainfire.state.hash_command`) is altered, until the member is rebuilt.
It appears to hold different data, while clients and the other rules are unaffected. The simulated operator follows the
product's advice and rebuilds each reported member.

The rule `a healthy member is never called corrupt` covers reports by the member itself, reports by its peers, and
undecided disputes.
"""

from typing import TYPE_CHECKING

from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.hash_command import StateDigest
from plasmacloud.sim.node import Node
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember
    from plasmacloud.sim.cluster import Cluster

_LOOK_S = 0.5
_FEWEST_VOTERS = 3  # with two voters that disagree, neither can be identified as corrupt


class StateTampering:
    """Injects and tracks the state divergences of a run."""

    def __init__(self, cluster: "Cluster") -> None:
        self._cluster = cluster
        self._altered: dict[str, RunningMember] = {}  # machine name -> the incarnation whose summary is altered
        self._ever: set[int] = set()  # members that were ever altered; a report about them may arrive late

    def start(self) -> None:
        """Start checking corruption reports, if the run has state checks enabled."""
        if self._cluster.options.check_s:
            self._look()

    def alter(self, node: Node) -> bool:
        """Make the member appear to hold different data. Return False if that is not possible now."""
        cluster, member = self._cluster, node.member
        voters = cluster.observer.latest_conf.voters
        self._forget_rebuilt()
        if member is None or self._altered or len(voters) < _FEWEST_VOTERS or node.member_id not in voters:
            return False
        if member.machine.cluster.version < LEASES or not cluster.can_spare(node):
            return False
        note = member.machine.on_noted

        def note_otherwise(noted: StateDigest) -> None:
            note(noted._replace(summary=b"!" + noted.summary[1:]))

        member.machine.on_noted = note_otherwise
        self._altered[node.name] = member
        self._ever.add(node.member_id)
        return True

    def pending(self) -> list[str]:
        """Return the machines whose divergence has yet to be repaired, or none if too few voters remain to detect
        it.
        """
        self._forget_rebuilt()
        return list(self._altered) if len(self._cluster.observer.latest_conf.voters) >= _FEWEST_VOTERS else []

    def _forget_rebuilt(self) -> None:
        """Stop tracking members that were rebuilt, lost or removed."""
        nodes = self._cluster.nodes
        for name, member in list(self._altered.items()):
            node = nodes[name]
            present = node.member
            is_new = present is not None and present is not member and not present.state_check.reason
            if is_new or name in self._cluster.ruined | self._cluster.retired:
                del self._altered[name]

    def _look(self) -> None:
        cluster = self._cluster
        cluster.world.after(round(_LOOK_S * NS_PER_S), self._look)
        for node in cluster.alive():
            member = node.member
            if member is None or node.paused:
                continue
            named = member.state_check.members()
            if named:
                self._check(node, named)
            if member.state_check.reason and not member.state_check.rebuilding and node.process is not None:
                cluster.trace.count("members rebuilt")
                node.process.loop.enter(member.state_check.rebuild)

    def _check(self, node: Node, named: list[int]) -> None:
        damaged = {other.member_id for other in self._cluster.nodes.values() if other.damaged}
        healthy = [member for member in named if member not in self._ever | damaged]
        if healthy and not (healthy == [0] and self._ever):
            self._cluster.fail(
                Violation(
                    "a healthy member is never called corrupt",
                    f"{node.name} reports the healthy member {healthy[-1]:x} as corrupt",
                )
            )
