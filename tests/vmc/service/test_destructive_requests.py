"""Requests that overwrite or delete a disk check their preconditions again at the moment of the write."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from plasmacloud.client import mod_revision
from plasmacloud.vmc.ec2 import retained_volumes
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.model.records import COPIES, VMS, Copies, Owner, Phase, VmSpec, Volume
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.snapshots import rollback

REVISION = 7
SPEC = VmSpec(name="web", uuid="u", image="", running=False, volumes=(Volume(name="data"),))
SNAPSHOT = SimpleNamespace(name="nightly", id="s", key="snapshot", sizes={"data": 4096})


def unchanged(*keys):
    return {mod_revision(key) == REVISION for key in keys}


def roll_back(client, now=SPEC, **overrides):
    client.get.return_value.first = None
    reads = {
        "watching": lambda *_: contextlib.nullcontext(mock.AsyncMock(side_effect=vms.Busy("waiting"))),
        "read_spec": mock.AsyncMock(return_value=(now, REVISION)),
        "find_copies": mock.AsyncMock(return_value=("", Copies(vm="web", uuid="u", pool="p", epoch=1, server="a"))),
        "find_snapshot": mock.AsyncMock(),
        "record_vm_request": mock.AsyncMock(),
    }
    with mock.patch.multiple(rollback, **(reads | overrides)):
        asyncio.run(rollback._request_once_stopped(client, SPEC, SNAPSHOT, start=False))


def test_a_rollback_is_conditional_on_the_spec_that_was_checked():
    roll_back(client := mock.AsyncMock())
    assert set(client.txn.call_args.args[0].compares) == unchanged(VMS + "web")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"now": replace(SPEC, uuid="other")}, "started or replaced"),
        ({"now": replace(SPEC, running=True)}, "started or replaced"),
        ({"now": replace(SPEC, deletion_protection=True)}, "deletion protection"),
        ({"now": replace(SPEC, site=SiteLink(role=Role.FENCED))}, "its role"),
        ({"_is_stopped": mock.AsyncMock(return_value=False)}, "waiting"),
        ({"find_snapshot": mock.AsyncMock(side_effect=vms.VmError("no snapshot"))}, "no snapshot"),
    ],
)
def test_a_rollback_is_not_requested_if_a_precondition_fails_after_the_first_check(change, message):
    client = mock.AsyncMock()
    with pytest.raises(vms.VmError, match=message):
        roll_back(client, **change)
    client.txn.assert_not_called()


def ec2_call(**fields):
    view = SimpleNamespace(stored={}, revision_of=lambda _: REVISION, **fields)
    return SimpleNamespace(client=mock.AsyncMock(), view=view, refresh=mock.AsyncMock(return_value=view), pool_tls=None)


@pytest.mark.parametrize("obstacle", [None, "protection", "snapshot", "volume"])
def test_a_holder_is_deleted_only_if_it_is_empty_and_unprotected(obstacle):
    holder = SimpleNamespace(id="i-1", spec=replace(SPEC, deletion_protection=obstacle == "protection"))
    call = ec2_call(
        holders={holder.id: holder},
        snapshots={"snap-1": SimpleNamespace(instance=holder)} if obstacle == "snapshot" else {},
        disks_of=lambda _: {"vol-1": None} if obstacle == "volume" else {},
    )
    asyncio.run(retained_volumes.delete_empty_holders(call))
    assert call.client.txn.called == (obstacle is None)


async def conditions_of_move(*, generation, owner=None, spec=SPEC):
    call = ec2_call(copies={})
    call.client.get.return_value.first.mod_revision = REVISION
    vm = SimpleNamespace(owner=owner, running_devices=None, highest_generation=generation)
    async with retained_volumes.taking_disk(call, SimpleNamespace(id="i-1", vm=vm, spec=spec), "data") as (_, txn):
        return set(txn.compares)


def test_a_volume_moves_without_its_data_only_while_the_pool_has_not_created_it():
    assert asyncio.run(conditions_of_move(generation=0)) == unchanged(VMS + "web", COPIES + SPEC.disk)


def test_a_volume_is_not_taken_from_a_guest_whose_devices_are_unknown():
    owner = Owner(uuid="u", generation=1, phase=Phase.RUNNING, host="h1")
    with pytest.raises(Ec2Error, match="may still be using"):
        asyncio.run(conditions_of_move(generation=1, owner=owner))


def test_a_volume_is_not_taken_from_a_standby():
    with pytest.raises(vms.VmError, match="its role"):
        asyncio.run(conditions_of_move(generation=0, spec=replace(SPEC, site=SiteLink(role=Role.STANDBY))))


def test_a_volume_moves_only_while_every_replica_has_its_snapshot(monkeypatch):
    operations, status = retained_volumes.operations, SimpleNamespace(state="ready")
    monkeypatch.setattr(operations, "snapshot_or_now", lambda *_: contextlib.nullcontext(SNAPSHOT))
    monkeypatch.setattr(operations, "status_of", mock.AsyncMock(return_value=status))
    monkeypatch.setattr(operations, "find_snapshot", mock.AsyncMock())
    monkeypatch.setattr(retained_volumes, "_REPLICATION_S", float("-inf"))
    assert asyncio.run(conditions_of_move(generation=1)) == unchanged(VMS + "web", SNAPSHOT.key)
    status.state = "replicating"
    with pytest.raises(vms.Busy, match="a replica is behind"):
        asyncio.run(conditions_of_move(generation=1))
