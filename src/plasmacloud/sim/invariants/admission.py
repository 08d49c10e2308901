"""Invariants of peer admission (`chainfire.membership.peer_identity`, `rpc.peer.admission`).

The exclusion of a member that lost its data only matters when it meets, at the right moment, the one peer that can
detect the loss. Random runs rarely get there, so admission is checked directly: an admitted peer must already be
recorded on disk, and a member sends nothing until every reachable peer has accepted or rejected it.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from plasmacloud.chainfire.membership.peer_identity import UNKNOWN, DamagedPeerFile, PeerIdentities, PeerRegistry
from plasmacloud.rpc.peer.wire import PeerClaim, PeerRefusal
from plasmacloud.sim.runtime.disk import SimDisk
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember

_MOMENT_S = 1e-6


class WatchedRegister(PeerRegistry):
    """A `PeerRegistry` that reports each peer that it admits."""

    on_admitted: Callable[[PeerClaim], None] | None = None

    def judge(self, claim: PeerClaim) -> "PeerRefusal | asyncio.Future[None] | None":
        verdict = super().judge(claim)
        if verdict is None:
            self._admitted(claim)
        elif not isinstance(verdict, PeerRefusal):
            verdict.add_done_callback(partial(self._remembered, claim))  # runs before the transport's callbacks
        return verdict

    def _remembered(self, claim: PeerClaim, done: "asyncio.Future[None]") -> None:
        if not done.cancelled() and done.exception() is None:
            self._admitted(claim)

    def _admitted(self, claim: PeerClaim) -> None:
        if self.on_admitted is not None:
            self.on_admitted(claim)


def check_remembered(member: "RunningMember", claim: PeerClaim) -> None:
    """Check that an admitted peer incarnation is already recorded on the member's disk."""
    disk = member.environment.disk
    assert isinstance(disk, SimDisk)
    known = UNKNOWN
    try:
        memory = PeerIdentities.decode(disk.durable_bytes(member.data.peers) or b"", member.config.cluster.cluster_id)
        known = memory.known(claim.member_id)
    except DamagedPeerFile:
        pass
    if known.store_id != claim.store_id or known.incarnation < claim.incarnation:
        raise Violation(
            "admitted peers are recorded",
            f"member {member.raft.id:x} admitted incarnation {claim.incarnation} of {claim.member_id:x}, but its disk "
            f"records incarnation {known.incarnation}",
        )


class Verdicts:
    """Tracks which of the peers known at startup have answered the handshake or proved unreachable."""

    def __init__(self, peers: dict[int, object], now_s: float, settle_s: float) -> None:
        self._awaited = dict(peers)
        self._until_s = now_s + settle_s - _MOMENT_S

    def heard(self, member_id: int) -> None:
        """Record that a peer has answered or is unreachable."""
        self._awaited.pop(member_id, None)

    def missing(self, peers: dict[int, object], now_s: float) -> list[int]:
        """Return the peers that are still awaited. A peer that was replaced in the current ``peers`` is not awaited."""
        if now_s >= self._until_s:
            return []
        return sorted(member_id for member_id, peer in self._awaited.items() if peers.get(member_id) is peer)
