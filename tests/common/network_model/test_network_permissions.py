"""A change of the topology affects only what its user may read and change."""

import asyncio
from unittest import mock

import msgspec
import pytest

from plasmacloud.client import KeyValue
from plasmacloud.common.authorization.actor import Actor
from plasmacloud.common.authorization.decisions import Decision
from plasmacloud.common.network_model import changes, records
from plasmacloud.common.network_model.state import NetworkState, trial_key
from plasmacloud.common.network_model.topology import Network, Topology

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
