"""What a restore reports about the start of its VM."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from plasmacloud.backup.services import first_start
from plasmacloud.backup.services.restore_plan import RestoreRequest
from plasmacloud.operations.api import backup_routes
from plasmacloud.vmc.model.records import OWNERS, Owner, Phase, VmSpec, encode_record
from support.memory_store import MemoryClient, asynchronous


@pytest.mark.parametrize(("status", "starts"), [("creating the disk from a snapshot: 10 %", True), ("no host", False)])
@asynchronous
async def test_start_waits_an_hour_for_the_next_step_of_a_copy_but_not_for_an_obstacle(monkeypatch, status, starts):
    client, clock = MemoryClient(), SimpleNamespace(now_s=0)

    async def minute_passes():
        clock.now_s += 60
        phase = Phase.RUNNING if clock.now_s > 3600 else Phase.FENCING
        await client.put(OWNERS + "db", encode_record(Owner(uuid="u", generation=1, phase=phase, reason=status)))

    monkeypatch.setattr(first_start, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(first_start, "watching", lambda *_: contextlib.nullcontext(minute_passes))
    with contextlib.nullcontext() if starts else pytest.raises(first_start.NotStarted, match=status):
        await first_start.await_start(client, VmSpec(name="db", uuid="u", image="", running=True), print)


@asynchronous
async def test_api_returns_a_restored_vm_that_has_not_started_with_its_problem():
    restore = mock.AsyncMock(**{"run.side_effect": first_start.NotStarted("no host")})
    with mock.patch.multiple(
        backup_routes, Restore=lambda *_: restore, find_backups=mock.AsyncMock(), _authorize_restore=mock.Mock()
    ):
        handler = backup_routes.BackupRoutes.restore_backup.fn
        made = await handler(None, "db", "latest", RestoreRequest(start=True), None, mock.Mock(), None, None)
    assert made.start_problem == "no host"
