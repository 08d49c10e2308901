"""A restore takes no address that belongs to another VM, and reports one that it cannot give back."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from plasmacloud.backup.services import vm_restore
from plasmacloud.client import Txn
from plasmacloud.common.network_model.nics import Nic
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.vms import memberships
from support.memory_store import MemoryClient, asynchronous

SAVED = VmSpec(name="db", uuid="saved", image="", running=False)


@pytest.mark.parametrize(
    ("address", "holder", "reason"), [("192.0.2.1", "web", "in use"), ("192.0.2.2", "db", "released")]
)
def test_a_restored_vm_takes_no_elastic_ip_that_is_in_use_or_was_released(monkeypatch, address, holder, reason):
    topology, remarks = Mock(floating={"ip": Mock(address=address, to=holder)}), []
    monkeypatch.setattr(memberships, "change", AsyncMock(side_effect=lambda _client, edit, **_: edit(topology)))
    monkeypatch.setattr(memberships, "begin_associations", Mock())
    asyncio.run(memberships.reassociate(None, SAVED, SimpleNamespace(name="ip"), "192.0.2.1", remarks.append))
    assert remarks[0].endswith(reason)


@asynchronous
async def test_a_restore_reports_that_the_network_of_the_vm_is_gone():
    spec, remarks = replace(SAVED, segment=str(Nic("socket", "lan", "10.0.0.5", 24))), []
    saved = SimpleNamespace(spec=spec, groups={}, associations=None, seed=None, ec2={})
    restore = vm_restore.VmRestore(MemoryClient(), None, remarks.append, exempt=True)
    await restore._create(saved, replace(spec, uuid="0123456789abcdef"), Txn())
    assert "the network lan does not exist" in remarks[0]
