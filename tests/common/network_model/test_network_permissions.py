"""A change of the topology affects only what its user may read and change."""

import asyncio
from unittest import mock

import msgspec
import pytest

from plasmacloud.base.problems import Problem
from plasmacloud.client import KeyValue
from plasmacloud.common.network_model import changes, records
from plasmacloud.common.network_model.state import NetworkState, trial_key
from plasmacloud.common.network_model.topology import Network, Port, Router, Topology
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.decisions import Decision

SHOP_ADMIN = Actor("ann", lambda _action, project, _name: Decision(allowed=project == "shop", why=""))
TOPOLOGY = Topology(network=dict.fromkeys(("lan@shop", "lan@rival"), Network("10.0.0.0/24")))


def state_with(key, topology):
    return NetworkState({key: KeyValue(key.encode(), msgspec.json.encode(topology), 1, 1, 1, 0)})


def test_an_edit_neither_sees_nor_deletes_the_resources_of_another_project():
    delete_all = mock.Mock(return_value=Topology())
    result = changes._edited(state_with(records.TOPOLOGY, TOPOLOGY), delete_all, SHOP_ADMIN)
    delete_all.assert_called_once_with(TOPOLOGY.of_project("shop"))
    assert result == (TOPOLOGY.of_project("rival"), ["shop"])


def test_the_unconfirmed_change_of_another_project_is_treated_as_absent(monkeypatch):
    state = state_with(trial_key("rival"), TOPOLOGY.of_project("rival"))
    monkeypatch.setattr(changes, "read_state", mock.AsyncMock(return_value=state))
    with pytest.raises(changes.NetworkError, match="no change is awaiting confirmation"):
        asyncio.run(changes.end_trial(None, keep=True, actor=SHOP_ADMIN, project="rival"))


def test_a_project_admin_may_share_an_address_but_not_attach_a_host():
    state = state_with(records.TOPOLOGY, TOPOLOGY)
    shared, attached = Port("lan", members=("web",)), Port("lan", "h1")
    assert changes._edited(state, lambda now: now.with_one("port", "vip@shop", shared), SHOP_ADMIN)[1] == ["shop"]
    with pytest.raises(Problem):
        changes._edited(state, lambda now: now.with_one("port", "vip@shop", attached), SHOP_ADMIN)


def test_a_project_admin_may_not_route_an_ipv6_subnet_to_the_uplink():
    before = TOPOLOGY.with_one("router", "gw@shop", Router(("lan@shop",), "192.0.2.9/24", address6="2001:db8::9/64"))
    wanted = before.with_one("network", "lan@shop", Network("10.0.0.0/24", subnet6="2001:db8:1::/64"))
    with pytest.raises(Problem):
        asyncio.run(changes._claim(None, state_with(records.TOPOLOGY, before), wanted, "shop", SHOP_ADMIN))
