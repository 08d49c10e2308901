"""Deletion protection in the service layer, which every interface calls."""

from types import SimpleNamespace
from unittest import mock

import pytest
from unreliable_client import spec_of, with_client

from plasmacloud.backup.services import disk_restore
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service import apply, vm_devices, vms
from plasmacloud.vmc.service.snapshots.rollback import request_rollback


def test_a_protected_vm_keeps_its_data_until_the_protection_is_turned_off(vm_store, monkeypatch):
    async def work(client):
        disks = {"data": WantedDisk(size_bytes=1 << 20, attached=False)}
        await vms.launch(client, "ticker", "db", configuration=Configuration(deletion_protection=True, disks=disks))
        (step,) = apply.plan({"db": WantedVm(image="ticker", cpus=2)}, await vms.read_inventory(client))
        spec = await apply.carry_out(client, step)
        monkeypatch.setattr(disk_restore.SavedVm, "of", lambda _: SimpleNamespace(spec=spec))
        for destroy in (
            lambda: vms.delete(client, "db", force=True),
            lambda: vm_devices.delete_disk(client, "db", "data"),
            lambda: request_rollback(client, "db", "monday", None, force=True),
            lambda: disk_restore.restore_in_place(mock.Mock(client=client), "db", print, start=False),
        ):
            with pytest.raises(vms.VmError, match="db has deletion protection"):
                await destroy()
        assert await spec_of(client, "db") == spec

        await vms.create_like(client, spec, "copy", image="ticker", volumes=(), running=False, cloud_init=None)
        assert (await vms.delete(client, "copy")).deleted
        await vms.change(client, "db", configuration=Configuration(deletion_protection=False))
        assert (await vms.delete(client, "db")).deleted

    with_client(vm_store, work)
