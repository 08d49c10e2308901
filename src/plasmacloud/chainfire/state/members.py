"""Member records, and the IDs of clusters and members.

The IDs of the cluster and its founders are computed from flags that all founders share (`--initial-cluster` and
`--cluster-token`), so they agree without communicating. A node with different flags computes a different cluster ID,
and is refused by the others and by its own data directory instead of joining by accident.
"""

import hashlib

import msgspec

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.rpc.proto import rpc_pb2


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the cluster.

    ``peers`` are its peer addresses, of which the first is dialled. ``client_urls`` is empty until the member has
    started and published them. ``store_id`` is the random ID of its data directory, or 0 if unknown. ``promote`` marks
    a learner that is to become a voter, replacing the member ``replaces`` (0 for none).
    """

    id: int
    name: str
    peers: tuple[Address, ...]
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False
    store_id: int = msgspec.field(default=0, name="birth")
    promote: bool = False
    replaces: int = 0

    @property
    def peer(self) -> Address:
        """The peer address that other members dial."""
        return self.peers[0]

    def peer_urls(self, scheme: str = "http") -> tuple[str, ...]:
        """Return the peer addresses as URLs, as etcd shows them."""
        return tuple(peer.url_with(scheme) for peer in self.peers)

    @property
    def started(self) -> bool:
        """Whether the member has ever published its client addresses."""
        return bool(self.client_urls)


class Membership(msgspec.Struct, frozen=True):
    """The result of joining: the cluster ID, the new member's ID, and the member list."""

    cluster_id: int
    member_id: int
    members: tuple[Member, ...]


class Publication(msgspec.Struct, frozen=True):
    """The details that a member publishes through the log at startup: client URLs, name and store ID.

    An empty name or a store ID of 0 leaves the recorded value unchanged.
    """

    member_id: int
    client_urls: tuple[str, ...]
    name: str = ""
    store_id: int = msgspec.field(default=0, name="birth")

    def encode(self) -> bytes:
        """Encode the body of a PUBLISH command."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, body: bytes) -> "Publication":
        """Decode the body of a PUBLISH command. Raises `msgspec.MsgspecError` if it is malformed."""
        return msgspec.msgpack.decode(body, type=cls)


class ClusterIdentity(msgspec.Struct, frozen=True):
    """The founding members and the cluster ID derived from them."""

    cluster_id: int
    members: tuple[Member, ...]

    def member(self, name: str) -> Member:
        """Return the founder named ``name``. Raises `ConfigError` if there is none."""
        for member in self.members:
            if member.name == name:
                return member
        known = ", ".join(m.name for m in self.members)
        raise ConfigError(f"{name!r} is not in --initial-cluster", hint=f"--name must be one of: {known}")


def found_cluster(initial_cluster: str, token: str) -> ClusterIdentity:
    """Compute the identity of the cluster that ``n1=host:port,n2=host:port,…`` describes.

    The order of the list does not matter. Raises `ConfigError` when it is empty, malformed, or names a member or an
    address twice.
    """
    peers: dict[str, Address] = {}
    for item in filter(None, (part.strip() for part in initial_cluster.split(","))):
        name, equals, address = item.partition("=")
        if not equals or not name:
            raise ConfigError(
                f"{item!r} in --initial-cluster is not of the form name=host:port",
                hint="for example n1=10.0.0.1:2380,n2=10.0.0.2:2380,n3=10.0.0.3:2380",
            )
        if name in peers:
            raise ConfigError(f"--initial-cluster names {name!r} twice")
        peers[name] = parse_address(address, what=f"peer address of {name}")
    if not peers:
        raise ConfigError("--initial-cluster is empty", hint="for example n1=127.0.0.1:2380")
    if len(set(peers.values())) != len(peers):
        raise ConfigError("--initial-cluster gives two members the same peer address")
    ordered = sorted(peers.items())
    members = tuple(
        Member(id=identifier("member", token, f"{name}={peer}"), name=name, peers=(peer,)) for name, peer in ordered
    )
    if len({m.id for m in members}) != len(members):
        raise ConfigError("the computed IDs of two members collide", hint="change --cluster-token")
    cluster_id = identifier("cluster", token, ",".join(f"{name}={peer}" for name, peer in ordered))
    return ClusterIdentity(cluster_id=cluster_id, members=members)


def identifier(*parts: str) -> int:
    """Compute a 64-bit ID from ``parts``. It is never 0, which means "no member" everywhere."""
    digest = hashlib.sha256("\0".join(parts).encode()).digest()
    return int.from_bytes(digest[:8], "big") or 1


def format_id(member_id: int) -> str:
    """Format an ID as etcd's tools do, in lower-case hexadecimal."""
    return f"{member_id:x}"


def member_message(member: Member, peer_scheme: str = "http") -> rpc_pb2.Member:
    """Convert a member to etcd's message, in which a member that never started has no name."""
    return rpc_pb2.Member(
        ID=member.id,
        name=member.name if member.started else "",
        peerURLs=member.peer_urls(peer_scheme),
        clientURLs=member.client_urls,
        isLearner=member.is_learner,
    )
