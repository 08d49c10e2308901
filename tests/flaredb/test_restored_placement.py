"""A region whose Raft group has a newer replica than the records of a restored ChainFire list."""

import asyncio
import random
from types import SimpleNamespace
from unittest import mock

import pytest

from plasmacloud.flaredb.groups.group_log import first_state
from plasmacloud.flaredb.groups.group_member import GroupMember
from plasmacloud.flaredb.node.replica_maintenance import ReplicaMaintenance


@pytest.mark.parametrize(
    ("listed", "lagging", "successors"),
    [({2, 3, 9}, set(), [2]), ({2, 3, 9}, {2}, [3]), ({1, 2, 3}, set(), []), ({7, 8, 9}, set(), [])],
    ids=["unlisted", "lagging-successor", "listed", "unknown-region"],
)
def test_only_an_unlisted_leader_hands_over_to_a_listed_voter(listed, lagging, successors):
    group = GroupMember(1, first_state(1, (1, 2, 3), 0), lambda _index, _command: b"", random.Random(0))
    transfers = []
    group.raft = SimpleNamespace(conf=group.raft.conf, takes_proposals=True, transfer_leader=transfers.append)
    group.lagging = lambda: lagging
    store = mock.Mock(replicas={1: SimpleNamespace(group=group)})
    store.links.map = SimpleNamespace(upgraded=False, retired=set(), members=lambda: listed, regions=list)
    asyncio.run(ReplicaMaintenance(None, store, 1).follow_placement())
    assert transfers == successors
