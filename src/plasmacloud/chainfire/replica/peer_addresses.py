"""The peer addresses that a member dials: the known members, and admitted peers that it does not know yet.

A member's knowledge of the cluster is only as new as its applied state. If it was down while another member joined, it
does not know that member, which may now be the leader. Unless it answers, the leader never learns which entries it
lacks, and so never sends the entry that introduces the leader. Therefore any peer that the transport admits
(`rpc.peer.admission`) and that gives its address is dialled as a *guest*, until the log shows that it is a member or
was removed.

A member may be started at a different address than the cluster has registered. It can then reach the others but cannot
be reached, so it sends them its real address (`frames.ADDRESS`). A member that gets its connection but no answer at the
registered address tries both in turn, until `plasma chainfire member update` corrects the registration. If all members
have moved, none reaches another to send its address, so the operator gives the addresses to try (`ServerConfig.moves`).
"""

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.config import MAX_MEMBERS, ServerConfig
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.members import format_id
from plasmacloud.rpc.peer.interface import Transport
from plasmacloud.rpc.peer.options import PeerState

_LOOK_S = 1.0
_TRY_S = 3.0  # an address gets so long before the other one is tried
_ANYWHERE = ("0.0.0.0", "::")

log = get_logger("chainfire")


class PeerAddresses:
    """The manager of a transport's peer list."""

    def __init__(self, config: ServerConfig, transport: Transport) -> None:
        self._own_id = config.member.id
        self._contacts = config.contacts
        self._transport = transport
        self._guests: dict[int, Address] = {}
        self._listens = config.listen_peer
        self._moves = config.moves
        self._reported: dict[int, Address] = {}  # addresses reported by members that have moved
        self._moved: dict[int, tuple[Address, Address]] = {}  # (registered address, dialled address)
        self._missed: dict[int, float] = {}  # unreachable members that have another address, and since when
        self._looked_at = 0.0

    def follow(self, cluster: ClusterState) -> None:
        """Dial exactly the members of the cluster, and the guests."""
        members = cluster.members or self._contacts  # a new member has no member list yet
        others = {member.id: member.peer for member in members if member.id != self._own_id}
        for guest in list(self._guests):
            if guest in others or guest in cluster.departed:
                del self._guests[guest]
        others.update(self._guests)
        for member_id, (known, found) in list(self._moved.items()):
            if others.get(member_id) == known:
                others[member_id] = found
            else:
                del self._moved[member_id]
        for member_id, peer in others.items():
            self._transport.set_peer(member_id, peer.host, peer.port)
        for dialled in self._transport.peers():
            if dialled.member_id not in others:
                self._transport.remove_peer(dialled.member_id)

    def welcome(self, member_id: int, address: str, cluster: ClusterState) -> None:
        """Start dialling an admitted peer that is not yet a known member, at the address it gave."""
        if len(self._guests) >= MAX_MEMBERS or member_id in cluster.departed:
            return
        try:
            peer = parse_address(address)
        except ConfigError as error:
            log.warning(
                "a connecting member gave an invalid peer address",
                member=format_id(member_id),
                reason=str(error),
            )
            return
        log.info(
            "accepted a connection from a member that is not in the local member list yet",
            member=format_id(member_id),
            address=address,
        )
        self._guests[member_id] = peer
        self._transport.set_peer(member_id, peer.host, peer.port)

    def introduce(self, member_id: int, cluster: ClusterState) -> None:
        """Send this member's real address to a connected member if it differs from the registered one."""
        own = cluster.get(self._own_id)
        if own is None or self._listens in own.peers or self._listens.host in _ANYWHERE or cluster.version < LEASES:
            return
        self._transport.send(member_id, frames.ADDRESS + str(self._listens).encode())

    def on_address(self, member_id: int, address: bytes) -> None:
        try:
            self._reported[member_id] = parse_address(address.decode(errors="replace"))
        except ConfigError as error:
            log.warning(
                "a member reported an invalid peer address",
                member=format_id(member_id),
                reason=str(error),
            )

    def poll(self, cluster: ClusterState, now: float) -> None:
        """Try the other address of members that are unreachable. Call this periodically."""
        if not (self._reported or self._moves) or now - self._looked_at < _LOOK_S:
            return
        self._looked_at = now
        others = {
            peer.member_id: other
            for peer in self._transport.peers()
            if not peer.connected and (other := self._other_address(peer, cluster)) is not None
        }
        self._missed = {member: self._missed.get(member, now) for member in others}
        for member_id, since in list(self._missed.items()):
            member = cluster.get(member_id)
            if member is None or now - since < _TRY_S:
                continue
            del self._missed[member_id]
            if self._moved.pop(member_id, None) is None:
                found = others[member_id]
                self._moved[member_id] = (member.peer, found)
                log.warning(
                    "member is unreachable at its registered address; trying the address it reported",
                    member=member.name,
                    address=str(member.peer),
                    says=str(found),
                    hint=f"if it has moved: plasma chainfire member update {member.name} {found}",
                )
            self.follow(cluster)

    def _other_address(self, peer: PeerState, cluster: ClusterState) -> Address | None:
        if peer.incoming and peer.member_id in self._reported:
            return self._reported[peer.member_id]
        member = cluster.get(peer.member_id)
        if member is None or member.peer.host not in self._moves:
            return None
        return Address(self._moves[member.peer.host], member.peer.port)


def own_address(config: ServerConfig, cluster: ClusterState) -> Address:
    """Return this member's registered peer address, or the configured one if none is registered."""
    own = cluster.get(config.member.id)
    return own.peer if own is not None and own.peers else config.member.peer
