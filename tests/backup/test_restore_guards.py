"""A restore takes no address that belongs to another VM."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.backup.services import vm_restore
from plasmacloud.vmc.model.records import VmSpec

SAVED = VmSpec(name="db", uuid="saved", image="", running=False)


@pytest.mark.parametrize(
    ("address", "holder", "reason"), [("192.0.2.1", "web", "in use"), ("192.0.2.2", "db", "released")]
)
def test_a_restored_vm_takes_no_elastic_ip_that_is_in_use_or_was_released(monkeypatch, address, holder, reason):
    topology, remarks = Mock(floating={"ip": Mock(address=address, to=holder)}), []
    monkeypatch.setattr(vm_restore, "change", AsyncMock(side_effect=lambda _client, edit, **_: edit(topology)))
    monkeypatch.setattr(vm_restore, "begin_associations", Mock())
    restore = vm_restore.VmRestore(None, None, remarks.append)
    asyncio.run(restore._reassociate(SAVED, SimpleNamespace(name="ip"), "192.0.2.1"))
    assert remarks[0].endswith(reason)
