"""The routers of a restored cluster stay off the physical network until it is resumed."""

import asyncio
from collections import defaultdict
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, Router, Topology
from plasmacloud.prismnet import controller
from plasmacloud.prismnet.rows import TABLES

CABLE, EMPTY = "public.uplink.cable", ["map", []]
TOPOLOGY = Topology(network={"lan": Network("10.0.0.0/24", "ovn")}, router={"gw": Router(("lan",), "192.0.2.10/24")})


@pytest.mark.parametrize(
    ("silent", "connected", "stays_off"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_a_silent_cluster_connects_no_uplink_and_disconnects_none(monkeypatch, silent, connected, stays_off):
    found = defaultdict(list, Logical_Switch_Port=[{"name": CABLE}] * connected)
    tables = [[{"external_ids": EMPTY, "options": EMPTY}], *(found[table] for table in TABLES)]
    operations = Mock(return_value=[])
    monkeypatch.setattr(controller, "operations", operations)
    monkeypatch.setattr(controller, "is_silent", AsyncMock(return_value=silent))
    monkeypatch.setattr(controller, "NetworkState", lambda view: NetworkState(view, TOPOLOGY))
    reconciler = controller.Controller(Mock(), Mock(transact=AsyncMock(return_value=tables)), Mock())
    assert asyncio.run(reconciler.reconcile(Mock(revision=1, view={})))
    rows = operations.call_args.args[0]
    assert (CABLE not in repr([row.get("ports") for row in rows.values()])) == stays_off
    assert all(ref.key != CABLE for ref in rows) == stays_off
