"""Maintenance commands appear in the task history of a cloud, and do not depend on it."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.cli.common import task_recording
from plasmacloud.cli.common.settings import Settings
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.records import MACHINES
from plasmacloud.common.tasks.records import PREFIX


@pytest.mark.parametrize("is_cloud", [True, False])
def test_maintenance_commands_are_recorded_only_in_a_cloud(kv, tmp_path, monkeypatch, is_cloud):
    regions = Mock(stores={}, drained={"n4"}, tenants={"default": Mock(copies=0)})
    monkeypatch.setattr("plasmacloud.flaredb.operations.read_map", AsyncMock(return_value=regions))
    monkeypatch.setattr("plasmacloud.flaredb.salvage.salvage", Mock())
    monkeypatch.setattr("plasmacloud.flaredb.sample_files.export_file", AsyncMock(return_value=7))
    monkeypatch.setattr("plasmacloud.lightningstor.operations.set_leaving", AsyncMock(return_value=[]))
    monkeypatch.setattr(Client, "rebuild_member", AsyncMock())
    monkeypatch.setattr(Client, "compact", AsyncMock(return_value=Mock(header=Mock(cluster_id=1, member_id=1))))
    kv.ok("kv", "put", "a", "b")
    kv.ok("backup", "run", "--unencrypted", tmp_path / "backups", "--no-trial")
    (backup,) = kv.json("backup", "list", tmp_path / "backups")
    kv.ok("kv", "del", PREFIX, "--prefix")
    commands = {
        ("start-drain", "n3"): ("s3", "remove", "n3"),
        ("cancel-drain", "n3"): ("s3", "remove", "n3", "--undo"),
        ("start-drain", "n4"): ("flaredb", "drain", "n4"),
        ("cancel-drain", "n4"): ("flaredb", "drain", "n4", "--undo"),
        ("salvage", "default"): ("flaredb", "salvage", tmp_path, tmp_path / "samples"),
        ("fetch", "store"): ("backup", "fetch", tmp_path / "backups", backup["name"], "--to", tmp_path / "fetched"),
        ("save-snapshot", "store"): ("chainfire", "snapshot", "save", tmp_path / "snapshot"),
        ("start-rebuild", "n1"): ("chainfire", "member", "rebuild", "n1"),
        ("compact", "store"): ("kv", "compact", "1", "--physical"),
    }
    try:
        if is_cloud:
            kv.ok("kv", "put", MACHINES + "n1", "{}")
        for command in commands.values():
            kv.ok(*command)
    finally:
        kv.ok("kv", "del", MACHINES + "n1")
    recorded = {(task["kind"], task["subject"]): task["state"] for task in kv.json("task", "history")}
    assert recorded == (dict.fromkeys(commands, "succeeded") if is_cloud else {})


async def never_answer(*_, **__):
    await asyncio.Event().wait()


@pytest.mark.parametrize("get", [never_answer, ClientError("refused"), OSError("unreadable key")])
def test_a_command_runs_although_the_store_cannot_be_read(monkeypatch, get):
    monkeypatch.setattr("plasmacloud.operations.task_recording._CHECK_S", 0.0)
    client = Mock(get=AsyncMock(side_effect=get))

    async def main():
        async with task_recording.recording_in_cloud(client, "fetch", "store", "backup"):
            return "done"

    assert asyncio.run(main()) == "done"
    assert [call[0] for call in client.method_calls] == ["get"]


@pytest.mark.parametrize(("endpoints_given", "user"), [(False, None), (True, "ann")])
def test_a_command_that_needs_no_store_neither_guesses_one_nor_asks_for_a_password(endpoints_given, user):
    settings = Mock(Settings, own_cluster=False, endpoints_given=endpoints_given, user=user)

    async def main():
        async with task_recording.recording_if_configured(settings, "fetch", "store", "backup"):
            pass

    asyncio.run(main())
    settings.client_maker.assert_not_called()
