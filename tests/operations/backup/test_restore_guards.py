"""A restore overwrites no disk and takes no address that belongs to another VM."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.operations.backup.services import disk_restore, vm_restore
from plasmacloud.vmc.model.records import VmSpec

SAVED = VmSpec(name="db", uuid="saved", image="", running=False)


@pytest.mark.parametrize(
    ("changes", "error"), [({"uuid": "other"}, "earlier VM"), ({"running": True}, "not been stopped")]
)
def test_a_restore_in_place_refuses_a_running_vm_and_a_later_one_of_the_same_name(monkeypatch, changes, error):
    monkeypatch.setattr(disk_restore, "SavedVm", Mock(of=lambda _: SimpleNamespace(spec=SAVED)))
    monkeypatch.setattr(disk_restore, "read_spec", AsyncMock(return_value=(replace(SAVED, **changes), 1)))
    with pytest.raises(PlasmaError, match=error):
        asyncio.run(disk_restore.restore_in_place(Mock(), "db", Mock(), start=False))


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
