"""Faults that corrupt, wipe or roll back a member's disk."""

from collections.abc import Callable
from functools import partial

from plasmacloud.sim.cluster import Cluster
from plasmacloud.sim.faults.corruption import corrupt_log, corrupt_memory, corrupt_record, lose_part, misdirect_log
from plasmacloud.sim.node import Node
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.schedule import Fault


class DataLossFaults:
    """Data loss faults for the `Injector`. They never exceed what the cluster tolerates (`Cluster.can_spare`)."""

    def __init__(
        self,
        cluster: Cluster,
        victim: Callable[[Fault], Node],
        happened: Callable[[Fault, str], None],
        is_open: Callable[[], bool],
    ) -> None:
        """Bind the faults to a cluster.

        ``victim`` selects the node for a fault, ``happened`` records an injected fault, and ``is_open`` returns whether
        the fault phase is still running.
        """
        self._cluster = cluster
        self._victim = victim
        self._happened = happened
        self._is_open = is_open

    def _decay(self, fault: Fault, harm: Callable[[Node], bool]) -> Callable[[], None] | None:
        """Cut a machine's power and damage its disk with ``harm`` before it restarts."""
        node = self._victim(fault)
        if node.name in self._cluster.ruined or not self._cluster.can_spare(node) or node.damaged:
            return None
        self._cluster.kill(node, power_lost=True)
        if harm(node):
            self._happened(fault, node.name)
            node.damaged = True
        return partial(self._cluster.start, node)

    def corrupt(self, fault: Fault) -> Callable[[], None] | None:
        """Corrupt the log, a state record or the file of known peer incarnations."""
        if fault.pick % 4 == 2:
            return self._forget_others(fault)
        return self._decay(fault, corrupt_log if fault.pick & 1 else corrupt_record)

    def _forget_others(self, fault: Fault) -> Callable[[], None] | None:
        """Cut a machine's power and corrupt its file of known peer incarnations, which a member must tolerate."""
        node = self._victim(fault)
        if node.name in self._cluster.ruined:
            return None
        self._cluster.kill(node, power_lost=True)
        if corrupt_memory(node):
            self._happened(fault, node.name)
        return partial(self._cluster.start, node)

    def misdirect(self, fault: Fault) -> Callable[[], None] | None:
        """Inject a misdirected log write, or delete part of the log."""
        return self._decay(fault, misdirect_log if fault.pick & 1 else lose_part)

    def wipe(self, fault: Fault) -> None:
        """Replace a node's disk with an empty one."""
        node = self._victim(fault)
        if node.name not in self._cluster.ruined and self._cluster.can_spare(node):
            self._happened(fault, node.name)
            self._cluster.ruin(node)
            node.disk.wipe()

    def amnesia(self, fault: Fault) -> Callable[[], None] | None:
        """Restart a member with an empty disk, provided that all other members know its current incarnation.

        A member that has not seen that incarnation cannot detect the loss, and would be lost to the cluster along with
        the victim (`chainfire.membership.peer_identity`). Single-member clusters are excluded too: the member would
        bootstrap a new cluster on the empty disk before any peer could reject it.
        """
        node, cluster = self._victim(fault), self._cluster
        if not self._is_missed(node):
            return None
        self._happened(fault, node.name)
        cluster.ruin(node)
        cluster.amnesiacs.add(node.name)
        node.disk.wipe()
        return partial(self._start_against_advice, node)

    def _is_missed(self, node: Node) -> bool:
        """Return whether the node's data may be lost and every peer would detect it, by its peer file and its state."""
        cluster, member = self._cluster, node.member
        alone = cluster.options.members == 1
        if member is None or alone or node.name in cluster.ruined or node.damaged or not cluster.can_spare(node):
            return False
        for other in cluster.intact():
            if other is node or not cluster.observer.belongs(other.member_id):
                continue
            if other.member is None or other.member.peers.memory.known(node.member_id) != member.data.life[:2]:
                return False
            session = other.member.machine.sessions.get(node.member_id)
            if session is None or session.incarnation != member.data.incarnation:
                return False
        return True

    def _start_against_advice(self, node: Node) -> None:
        if not node.running and self._is_open():
            node.start()

    def set_back(self, fault: Fault) -> Callable[[], None] | None:
        """Copy a stopped member's disk, restart the member, and later roll the disk back to the copy.

        The member forgets the votes and acknowledgements that it gave in between. As with `amnesia`, the rollback
        happens only if all other members know the lost incarnation.
        """
        node, cluster = self._victim(fault), self._cluster
        if node.member is None or node.name in cluster.ruined:
            return None
        cluster.kill(node, power_lost=True)
        copy = node.disk.root.copy()
        cluster.restart_later(node, 0.3)

        def set_back() -> None:
            if self._is_open() and self._is_missed(node):
                self._happened(fault, node.name)
                cluster.ruin(node)
                cluster.amnesiacs.add(node.name)
                node.disk.root = copy
                cluster.world.after(NS_PER_S // 2, self._start_against_advice, node)

        return set_back
