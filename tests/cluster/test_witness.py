"""A witness serves no clients, and leads the store only while no other member reaches all the rest."""

import asyncio
from types import SimpleNamespace

import pytest

from plasmacloud.client import ClientError
from plasmacloud.cluster import records
from plasmacloud.cluster.store_discovery import endpoints_of
from plasmacloud.cluster.witness import LeadershipReturn


class Store:
    """The members a, b and the witness w, as seen from a."""

    def __init__(self, leader="w", dead="", unreachable=""):
        self.leader, self.unreachable = leader, dead + unreachable
        voter = {"role": "voter", "is_learner": False}
        self.members = [
            SimpleNamespace(id=name, name=name, active=name not in dead, client_urls=[f"https://{name}"], **voter)
            for name in "abw"
        ]

    async def get(self, *_, **__):
        witness = records.MachineRecord(name="w", address="", key="", roles=(), witness=True)
        return [SimpleNamespace(value=records.encode(witness))]

    async def cluster_view(self):
        return SimpleNamespace(from_leader=True, leader_id=self.leader, members=self.members)

    async def status(self, url, **_):
        if url[-1] in self.unreachable:
            raise ClientError("no answer")

    async def move_leader(self, target, _url):
        self.leader = target


@pytest.mark.parametrize(
    ("situation", "leaders"),
    [({}, "wwwaa"), ({"dead": "b"}, "wwwaa"), ({"unreachable": "b"}, "wwwww"), ({"leader": "b"}, "bbbbb")],
)
def test_leadership_leaves_the_witness_after_a_while_unless_the_rooms_are_split(situation, leaders):
    store = Store(**situation)
    task = LeadershipReturn(store, "a")
    for leader in leaders:
        asyncio.run(task.check())
        assert store.leader == leader


def test_the_witness_is_an_endpoint_only_if_it_is_the_last_member():
    members = Store().members
    assert endpoints_of(members, {"w"}) == ("a", "b")
    assert endpoints_of(members[2:], {"w"}) == ("w",)
