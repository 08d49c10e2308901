"""The health of the store's voting members, and the question behind every verdict: `StoreHealth.obstacle`.

The members are asked directly, because a store that is full or partitioned cannot record its own problems.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.client import Alarm, AlarmKind, ClientError, RequestRefused

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClusterView

_ANSWER_S: Final = 1.0
_ALARMS: Final = {"NOSPACE": "is full", "CORRUPT": "has corrupt data"}


class Member(msgspec.Struct, frozen=True):
    """A voting member of the store.

    ``alarm`` is NOSPACE, CORRUPT or empty. ``unreachable`` names the answering members that it cannot connect to.
    """

    name: str
    answers: bool
    address: str = ""
    alarm: str = ""
    unreachable: tuple[str, ...] = ()


class StoreHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The health of ChainFire's voting members. ``leader`` is empty if there is none."""

    members: tuple[Member, ...]
    leader: str
    term: int = 0

    @property
    def silent(self) -> list[str]:
        """Members that do not answer."""
        return [member.name for member in self.members if not member.answers]

    @property
    def spare(self) -> int:
        """How many more members answer than a quorum needs. Only `obstacle` tells whether one may be lost."""
        return len(self.members) - len(self.silent) - (len(self.members) // 2 + 1)

    @property
    def missing(self) -> list[str]:
        """The unreachable members if the store cannot lose another. A store of two members is missing a third."""
        if len(self.members) == 2 and not self.silent:
            return ["a third member"]
        return self.silent if self.spare < 1 else []

    @property
    def alarms(self) -> dict[str, str]:
        """A description of each kind of active alarm, in words that follow "the store"."""
        return {
            kind: f"{problem} on {', '.join(names)}"
            for kind, problem in _ALARMS.items()
            if (names := [member.name for member in self.members if member.alarm == kind])
        }

    @property
    def broken_links(self) -> list[tuple[str, str]]:
        """The pairs of answering members that lack a connection in at least one direction."""
        return sorted({(min(it.name, peer), max(it.name, peer)) for it in self.members for peer in it.unreachable})

    @property
    def is_redundant(self) -> bool:
        """Whether any one member may be lost."""
        return not any(self.obstacle({member.name}) for member in self.members)

    def obstacle(self, lost: Collection[str] = ()) -> str:
        """Return why the members other than ``lost`` would not be a connected majority that can write, or "".

        Raft needs one member that reaches a majority; its followers need not reach each other.
        """
        quorum = len(self.members) // 2 + 1
        survivors = [member for member in self.members if member.answers and member.name not in lost]
        if len(survivors) < quorum:
            return f"the store would lose its quorum, with {len(survivors)} of {len(self.members)} votes left"
        writers = [member.name for member in survivors if not member.alarm]
        if len(writers) < quorum:
            return f"the store {' and '.join(self.alarms.values())}"
        broken = [pair for pair in self.broken_links if set(pair).issubset(writers)]
        if all(len(writers) - sum(name in pair for pair in broken) < quorum for name in writers):
            return f"the store members {' and '.join(broken[0])} do not reach each other"
        return ""


async def read_store_health(client: "Client") -> StoreHealth | None:
    """Return the health of the store's members, or None for etcd without alarms.

    Raises `ClientError` if no member answers.
    """
    try:
        seen = await client.cluster_view()
    except RequestRefused:
        return await _read_alarmed_etcd(client)
    views = [seen]
    if not seen.from_leader:  # Ask each member. Behind NAT or a tunnel, only the client's own endpoints reach them.
        views += await _ask_all(client, {*client.endpoints, *(url for it in seen.members for url in it.client_urls)})
        seen = next((view for view in views if view.from_leader), seen)
    else:  # Only the followers know whether they reach each other.
        followers = [it for it in seen.members if it.role == "voter" and it.active and it.id != seen.leader_id]
        views += await _ask_all(client, [url for it in followers for url in it.client_urls[:1] if len(followers) > 1])
    voters = sorted((member for member in seen.members if member.role == "voter"), key=lambda member: member.name)
    names = {member.id: member.name for member in seen.members}
    if seen.from_leader:
        answering = {each.id for each in voters if each.active or each.id == seen.leader_id}
    else:
        answering = {each.id for each in voters} & {view.member_id for view in views}
    has_quorum = len(answering) > len(voters) // 2
    leader = names.get(seen.leader_id, "") if seen.from_leader or has_quorum else ""
    alarms = await _read_alarms(client) if leader and has_quorum else ()
    unreachable = {  # A member reports the release of exactly those peers that it is connected to.
        view.member_id: tuple(names[it.id] for it in view.members if it.id in answering and not it.program)
        for view in views
        if view.cluster_version and view.member_id in answering
    }
    members = tuple(
        Member(
            each.name,
            each.id in answering,
            next(iter(each.client_urls), ""),
            # Member 0 means that the members' data differs, and that any of them may be the corrupt one.
            next((alarm.kind.name for alarm in alarms if alarm.member_id in (each.id, 0)), ""),
            unreachable.get(each.id, ()),
        )
        for each in voters
    )
    return StoreHealth(members=members, leader=leader, term=seen.raft_term)


async def _read_alarms(client: "Client") -> tuple[Alarm, ...]:
    with contextlib.suppress(ClientError):  # The caller may lack the permission, or the leader has just been lost.
        return tuple(alarm for alarm in await client.alarms() if alarm.kind is not AlarmKind.OTHER)
    return ()


async def _read_alarmed_etcd(client: "Client") -> StoreHealth | None:
    """Describe etcd as a single member while it has an alarm, because any alarm stops the writes of all members."""
    alarms = await _read_alarms(client)
    return StoreHealth(members=(Member("etcd", True, alarm=alarms[0].kind.name),), leader="etcd") if alarms else None


async def store_health_if_known(client: "Client") -> StoreHealth | None:
    """Like `read_store_health`, but return None if the members cannot be asked."""
    try:
        return await read_store_health(client)
    except ClientError:
        return None


async def _ask_all(client: "Client", addresses: Iterable[str]) -> "list[ClusterView]":
    async def ask(address: str) -> "ClusterView | None":
        try:
            return await client.cluster_view(address, timeout=_ANSWER_S)
        except ClientError:
            return None

    return [view for view in await asyncio.gather(*map(ask, addresses)) if view is not None and view.members]
