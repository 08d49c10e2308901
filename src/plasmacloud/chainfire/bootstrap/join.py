"""Joining an existing cluster: ask any member to add this machine, get a member ID, and start as a learner.

The request is safe to repeat. A machine that crashed before it received the answer finds itself in the member list as
unstarted and continues from there. It must never take over the ID of a member that *has* started: that member's data
directory is lost or elsewhere, and a member that has lost its data must not vote (see `peer_identity`).
"""

import asyncio
from collections.abc import Callable, Sequence

from plasmacloud import __version__
from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.units import format_duration
from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED, USER_EMPTY, USER_NOT_FOUND
from plasmacloud.chainfire.state.cluster_version import NEWEST
from plasmacloud.chainfire.state.members import Member, Membership, format_id
from plasmacloud.client import Client, ClientError, NotExecuted, RequestRefused
from plasmacloud.client.types import Member as ListedMember
from plasmacloud.client.types import MemberList
from plasmacloud.raft_storage.wal_errors import UnsupportedFormat

_PAUSE_S = 0.5
_ATTEMPT_S = 5.0
_NOT_ROOT = frozenset(refusal.message for refusal in (USER_EMPTY, USER_NOT_FOUND, PERMISSION_DENIED))

log = get_logger("join")


async def ask_to_join(
    targets: Sequence[Address],
    *,
    name: str,
    peer: Address,
    learner: bool,
    timeout_s: float,
    now: Callable[[], float],
    tls: ClientTls | None = None,
) -> Membership:
    """Ask the members at the client addresses ``targets`` to add this machine, retrying until one does.

    ``now`` returns monotonic seconds. Raises `ConfigError` if the cluster refuses, if this release is too old for it,
    or if no member answers within ``timeout_s``.
    """
    deadline = now() + timeout_s
    said = ""
    async with Client([str(target) for target in targets], timeout=_ATTEMPT_S, tls=tls) as client:
        while True:
            try:
                return await _ask_once(client, name=name, peer=peer, learner=learner)
            except RequestRefused as error:
                hint = (
                    f"authentication is enabled; run plasma --user root chainfire member add {name} {peer}, "
                    "then start this member again"
                )
                raise ConfigError(
                    f"the cluster refused to add {name} at {peer} as a member: {error.reason}",
                    hint=hint if error.reason in _NOT_ROOT else None,
                ) from error
            except ClientError as error:
                # This includes an unknown outcome: the next member list shows whether the request was executed.
                if now() >= deadline:
                    raise ConfigError(
                        f"could not join the cluster within {format_duration(timeout_s)}: {error}",
                        hint="--join takes client addresses of running members; adding a member needs a quorum",
                    ) from error
                if str(error) != said:
                    said = str(error)
                    log.info(
                        "could not join the cluster yet; retrying",
                        reason=said,
                        executed=not isinstance(error, NotExecuted),
                    )
            await asyncio.sleep(_PAUSE_S)


async def cluster_at(address: Address, *, timeout_s: float, tls: ClientTls | None = None) -> int | None:
    """Return the cluster ID of the member at ``address``, or None if it does not answer in time."""
    async with Client([str(address)], timeout=timeout_s, tls=tls) as client:
        try:
            return (await client.status(str(address))).header.cluster_id
        except ClientError:
            return None


async def _ask_once(client: Client, *, name: str, peer: Address, learner: bool) -> Membership:
    version = (await client.cluster_view()).cluster_version
    if version > NEWEST:
        raise UnsupportedFormat(
            f"the cluster has version {version}, but plasmacloud {__version__} supports versions up to {NEWEST}",
            hint="upgrade to the version of plasmacloud that the other members run",
        )
    listed = await client.member_list()
    own = _listed_at(listed, peer)
    if own is not None:
        if own.client_urls:
            raise ConfigError(
                f"{peer} is the address of member {own.name} ({format_id(own.id)}), which has been part of the cluster "
                "before, but this data directory is empty",
                hint=f"if its data is lost, run plasma chainfire member remove {format_id(own.id)} and try again; "
                "otherwise start it with its original --data-dir",
            )
        log.info("this member was already added to the cluster", member=format_id(own.id))
        return _membership(listed, own.id)
    added = await client.add_member([peer.url], name=name, learner=learner)
    log.info("added to the cluster as a learner", member=format_id(added.id))
    return _membership(await client.member_list(), added.id)


def _listed_at(listed: MemberList, peer: Address) -> ListedMember | None:
    for member in listed.members:
        if peer in [parse_address(url, what="peer URL") for url in member.peer_urls]:
            return member
    return None


def _membership(listed: MemberList, member_id: int) -> Membership:
    members = tuple(
        Member(
            id=member.id,
            name=member.name,
            peers=tuple(parse_address(url, what="peer URL") for url in member.peer_urls),
            client_urls=tuple(member.client_urls),
            is_learner=member.is_learner,
        )
        for member in listed.members
    )
    return Membership(listed.header.cluster_id, member_id, members)
