"""Membership changes that must not interrupt service: nodes that join, never start, or die while joining.

The proof is the linearizable member list and, for a killed node, the status from waitpid.
"""

import asyncio
from collections.abc import Sequence

from plasmacloud.lab.engine.membership import Membership
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.process import kill

JOIN_DEADLINE_S = 30.0
_APPEAR_DEADLINE_S = 15.0
_KILL_AFTER_S = (0.0, 0.15)


class Join(Fault[Rig]):
    """Joins empty nodes one at a time and waits until they are voters."""

    name = "join"

    def __init__(self, roster: Membership, nodes: Sequence[str]) -> None:
        assert nodes
        self._roster = roster
        self.nodes = tuple(nodes)

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"joining {', '.join(self.nodes)}")
        at_ns = rig.record_fault(self.name, *self.nodes)
        await self._roster.join(self.nodes, timeout=JOIN_DEADLINE_S)
        landed = self._roster.votes(*rig.cluster.members)
        rig.record_proof(self.name, landed, self._roster.describe())
        return at_ns

    async def undo(self, rig: Rig) -> None:
        """Do nothing: the new members stay."""


class NeverStarts(Fault[Rig]):
    """Adds a learner at an address where nothing listens. `undo` removes it."""

    name = "never-starts"

    def __init__(self, roster: Membership, node: str) -> None:
        self._roster = roster
        self.node = node

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"adding {self.node}, which never starts")
        at_ns = rig.record_fault(self.name, self.node)
        member = await self._roster.add(self.node, learner=not rig.cluster.target.promotes_by_itself)
        answers = await listens(rig, self.node)
        peer = rig.cluster[self.node].spec.peer
        evidence = f"{peer} {'accepts' if answers else 'refuses'} connections; {self._roster.describe()}"
        landed = member.learner and not member.started and not answers
        rig.record_proof(self.name, landed, evidence)
        return at_ns

    async def undo(self, rig: Rig) -> None:
        await self._roster.dismiss(self.node)


class DiesHalfWay(Fault[Rig]):
    """Kills a joining node before it becomes a voter. `undo` removes it."""

    name = "dies-half-way"

    def __init__(self, roster: Membership, node: str) -> None:
        self._roster = roster
        self.node = node

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"killing {self.node} while it joins")
        at_ns = rig.record_fault(self.name, self.node)
        await self._roster.begin_join(self.node)
        await self._roster.until(
            lambda: self._roster.find(self.node) is not None,
            timeout=_APPEAR_DEADLINE_S,
            what=f"{self.node} is in the member list",
        )
        await asyncio.sleep(rig.rng.uniform(*_KILL_AFTER_S))
        end = kill(self.node)
        await end.inject(rig)  # records a separate fault and proof
        member = await self._roster.fresh(self.node)
        landed = member is not None and member.learner
        rig.record_proof(self.name, landed, self._roster.describe())
        return at_ns

    async def undo(self, rig: Rig) -> None:
        await self._roster.dismiss(self.node)


async def listens(rig: Rig, node: str) -> bool:
    """Return whether the node's peer address accepts connections."""
    address = rig.cluster[node].spec.peer
    try:
        async with asyncio.timeout(1.0):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError:
        return False
    writer.close()
    return True
