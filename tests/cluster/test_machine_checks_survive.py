"""A machine keeps reporting its conditions when one of its checks fails."""

import asyncio
from unittest.mock import Mock

from plasmacloud.base.tasks import in_background
from plasmacloud.cluster import conditions
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_failed_check_runs_again_and_withdraws_no_condition(tmp_path, monkeypatch):
    publishers = []

    async def publish(*_):
        publishers.append(asyncio.current_task())
        await asyncio.Event().wait()

    async def no_machines(_client):
        return []

    locks = Mock(side_effect=OSError(5, "Input/output error"))
    monkeypatch.setattr(conditions, "running_supervisor", locks)
    monkeypatch.setattr(conditions, "publish_conditions", publish)
    monkeypatch.setattr(conditions, "list_machines", no_machines)
    machine = Mock(run_dir=tmp_path, pki=None, drive_conditions=[])
    async with in_background(conditions.MachineChecks(Mock(), machine).run()):
        await asyncio.sleep(3.5)
        assert locks.call_count > 1
        assert [task.done() for task in publishers] == [False]
