"""The health of the store's voting members."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.client import ClientError, RequestRefused

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClusterView

_ANSWER_S: Final = 1.0


class Member(msgspec.Struct, frozen=True):
    """A voting member of the store."""

    name: str
    answers: bool
    address: str = ""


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
        """How many more members the store can lose. Negative if it has no quorum."""
        return len(self.members) - len(self.silent) - (len(self.members) // 2 + 1)

    @property
    def missing(self) -> list[str]:
        """The unreachable members if the store cannot lose another. A store of two members is missing a third."""
        if len(self.members) == 2 and not self.silent:
            return ["a third member"]
        return self.silent if self.spare < 1 else []


async def read_store_health(client: "Client") -> StoreHealth | None:
    """Return the health of the store's members, or None for etcd. Raises `ClientError` if no member answers."""
    try:
        seen = await client.cluster_view()
    except RequestRefused:
        return None
    views = [seen]
    if not seen.from_leader:  # Ask each member. Behind NAT or a tunnel, only the client's own endpoints reach them.
        views += await _ask_all(client, {*client.endpoints, *(url for it in seen.members for url in it.client_urls)})
        seen = next((view for view in views if view.from_leader), seen)
    voters = sorted((member for member in seen.members if member.role == "voter"), key=lambda member: member.name)
    names = {member.id: member.name for member in seen.members}
    if seen.from_leader:
        answers = [each.active or each.id == seen.leader_id for each in voters]
    else:
        answers = [any(view.member_id == each.id for view in views) for each in voters]
    members = [Member(it.name, up, next(iter(it.client_urls), "")) for it, up in zip(voters, answers, strict=True)]
    leads = seen.from_leader or sum(member.answers for member in members) > len(members) // 2
    leader = names.get(seen.leader_id, "") if leads else ""
    return StoreHealth(members=tuple(members), leader=leader, term=seen.raft_term)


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
