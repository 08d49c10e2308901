"""Whether the store could lose one more member: without its majority no VM moves."""

import asyncio

import msgspec
import pytest

from plasmacloud.client import Alarm, AlarmKind, ClientError, RequestRefused
from plasmacloud.client.types import ClusterView, MemberProgress
from plasmacloud.rpc.status import StatusCode
from plasmacloud.vmc.service.store_health import store_health_if_known


def member(number: int, *, active: bool, role: str = "voter") -> MemberProgress:
    state = "leader" if number == 1 else "replicate"
    return MemberProgress(number, f"n{number}", (), (), role, True, False, 0, state, active, 9, 0, 0, None, None)


class Store:
    """Answers with what it was made with."""

    endpoints = ()

    def __init__(self, *members: MemberProgress, from_leader: bool = True) -> None:
        self.view = ClusterView(1, 1, 1, 5, 9, 9, from_leader, False, members, b"")

    async def cluster_view(self) -> ClusterView:
        return self.view

    async def alarms(self) -> tuple[Alarm, ...]:
        return ()


class Tunnelled(Store):
    """A follower answers first, and the leader is reachable only through one of the client's endpoints."""

    endpoints = ("tunnel",)

    async def cluster_view(self, endpoint: str | None = None, timeout: float | None = None) -> ClusterView:
        return msgspec.structs.replace(self.view, from_leader=endpoint == "tunnel")


class Etcd:
    """Has no such call."""

    async def cluster_view(self) -> ClusterView:
        raise ClientError("unknown service")


ALL = [member(number, active=True) for number in (1, 2, 3, 4, 5)]
LOST = [member(number, active=False) for number in (1, 2, 3, 4, 5)]


@pytest.mark.parametrize(
    ("store", "missing"),
    [
        (Store(*ALL[:3]), []),
        (Store(*ALL[:2], LOST[2]), ["n3"]),
        (Store(*ALL[:4], LOST[4]), []),
        (Store(*ALL[:3], *LOST[3:]), ["n4", "n5"]),
        (Store(ALL[0]), []),
        (Store(*ALL[:2]), ["a third member"]),
        (Store(*ALL[:3], member(4, active=False, role="learner")), []),
        (Store(*ALL[:3], from_leader=False), ["n2", "n3"]),  # only n1 can be asked
        (Tunnelled(*ALL[:3], from_leader=False), []),
        (Etcd(), []),
    ],
)
def test_missing_members_are_listed_only_when_the_store_cannot_lose_another(
    store: Store | Etcd, missing: list[str]
) -> None:
    health = asyncio.run(store_health_if_known(store))
    assert (health.missing if health else []) == missing


class Impaired(Store):
    """n1 leads and is full. n2 has no connection to n3, which the client cannot reach either."""

    async def cluster_view(self, endpoint: str = "n1", timeout: float | None = None) -> ClusterView:
        if endpoint == "n3":
            raise ClientError("no answer")
        replace, number = msgspec.structs.replace, int(endpoint[1])
        members = [replace(it, client_urls=(it.name,), program="0.5.0" * ((number, it.id) != (2, 3))) for it in ALL[:3]]
        return replace(self.view, member_id=number, from_leader=number == 1, members=members, cluster_version=2)

    async def alarms(self) -> tuple[Alarm, ...]:
        return (Alarm(1, AlarmKind.NOSPACE),)


class FullEtcd(Impaired):
    async def cluster_view(self) -> ClusterView:
        raise RequestRefused("unknown service", code=StatusCode.UNIMPLEMENTED, reason="")


def test_health_includes_alarms_and_the_links_between_followers() -> None:
    health = asyncio.run(store_health_if_known(Impaired()))
    assert (health.alarms, health.broken_links) == ({"NOSPACE": "is full on n1"}, [("n2", "n3")])
    assert "is full" in asyncio.run(store_health_if_known(FullEtcd())).obstacle()
