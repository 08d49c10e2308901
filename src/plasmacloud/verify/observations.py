"""External observations of a cluster: status responses, and the contents read back from each node.

Both use only the public protocol. Times are CLOCK_MONOTONIC nanoseconds of the lab process.
"""

import msgspec


class StatusSample(msgspec.Struct, frozen=True, omit_defaults=True):
    """One node's response to a Status request. If there was none, ``error`` says why and the reported values are 0.

    ``leader`` and ``member`` are member IDs. Leader 0 means that the node knows no leader.
    """

    sent_ns: int
    at_ns: int
    node: str
    incarnation: int
    member: int = 0
    leader: int = 0
    term: int = 0
    revision: int = 0
    error: str = ""

    @property
    def answered(self) -> bool:
        return not self.error

    @property
    def claims_leadership(self) -> bool:
        return self.answered and self.leader != 0 and self.leader == self.member


class KeyRecord(msgspec.Struct, frozen=True, array_like=True):
    """A key-value pair and its revisions, as stored on one node."""

    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int


class Reading(msgspec.Struct, frozen=True):
    """The contents of every node under ``prefix``, after it had applied everything up to ``revision``.

    ``missing`` lists the nodes that could not be read. The reading proves nothing about those.
    """

    label: str
    prefix: str
    revision: int
    began_ns: int
    nodes: dict[str, list[KeyRecord]]
    missing: dict[str, str]

    @property
    def complete(self) -> bool:
        return not self.missing and bool(self.nodes)


class MemberRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One entry of the member list. A member without client URLs was added but has never started."""

    id: int
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    learner: bool = False

    @property
    def started(self) -> bool:
        return bool(self.client_urls)

    def reached_at(self, peer: str) -> bool:
        """Return whether ``peer`` (``host:port``) is an address of this member."""
        return any(url.rstrip("/").endswith(f"//{peer}") or url == peer for url in self.peer_urls)


class MembersSample(msgspec.Struct, frozen=True, omit_defaults=True):
    """A linearizable member list from one node, recorded whenever it changes."""

    trial: int
    sent_ns: int
    at_ns: int
    node: str
    members: tuple[MemberRecord, ...] = ()

    def voters(self) -> set[str]:
        """Return the names of the voting members that have started."""
        return {member.name for member in self.members if member.started and not member.learner}
