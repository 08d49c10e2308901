"""A machine finds the store although all the members that it has used are dead."""

import asyncio
from types import SimpleNamespace

import pytest

from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from plasmacloud.cluster.records import MachineRecord
from plasmacloud.cluster.store_discovery import CONTACTS_FILE, StoreDiscovery, contacts_of
from support.store import ChainFire


def test_learners_and_admitted_store_machines_are_contacts():
    members = [SimpleNamespace(name="a", client_urls=["https://a:9"], is_learner=True)]
    roles = {"a": "store", "b": "store", "c": "host"}
    machines = [MachineRecord(name=name, address=name, key="", roles=(role,)) for name, role in roles.items()]
    assert contacts_of(members, machines) == ("a:9", "b:2379")


def test_a_machine_without_a_member_asks_its_contacts_but_adopts_no_other_store(tmp_path):
    async def discover(dead):
        write_endpoints(tmp_path / "endpoints", [dead])
        async with Client(dead, timeout=0.1) as client:
            with pytest.raises(ClientError):
                await StoreDiscovery(tmp_path, None).follow(client)
        return read_endpoints(tmp_path / "endpoints")

    with ChainFire(tmp_path, members=3) as store:
        for node in store.nodes:
            node.wait_for_log("ready to serve clients")
        dead, contact = store.followers()
        store.kill(dead)
        write_endpoints(tmp_path / CONTACTS_FILE, [contact.client])
        assert asyncio.run(discover(dead.peer)) == [dead.peer]
        assert asyncio.run(discover(dead.client)) == sorted(node.client for node in store.nodes)
