"""The allowed downtime of a live migration follows QEMU's passes over memory."""

import asyncio
from unittest.mock import AsyncMock, Mock

from plasmacloud.vmc.host.agent import migration_source


def test_slow_passes_do_not_raise_the_downtime_but_many_do(monkeypatch):
    monkeypatch.setattr(migration_source, "time", Mock(monotonic=Mock(side_effect=range(0, 10_000, 100))))
    passes = [{"status": "active", "ram": {"dirty-sync-count": count}} for count in (1, 1, 4, 5, 9, 10)]
    monitor, limits = Mock(migration_status=AsyncMock(side_effect=[*passes, {"status": "completed"}])), {}

    async def execute(command, arguments=None):
        if command == "migrate-set-parameters":
            limits[passes[monitor.migration_status.await_count - 1]["ram"]["dirty-sync-count"]] = arguments[
                "downtime-limit"
            ]
        return {"status": "running"}

    async def follow():
        return [status async for status in migration_source._follow(monitor)]

    monitor.execute = execute
    assert asyncio.run(follow())[:-1] == passes
    assert limits == {5: 300, 10: 2000}
