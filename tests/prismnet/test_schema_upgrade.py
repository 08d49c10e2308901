"""When a host with a newer OVN converts the databases. `./dev package test --debian-13` does it with real servers."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.common.network_model.records import HostStatus, ProcessStatus
from plasmacloud.prismnet import schema_upgrade
from plasmacloud.prismnet.databases import Databases
from plasmacloud.prismnet.raft_status import RaftStatus

OLD, NEW = {"nb": "7.9.0", "sb": "20.27.0"}, {"nb": "7.11.0", "sb": "20.41.0"}


def voter(schemas: dict[str, str], state: str = "follower") -> HostStatus:
    return HostStatus({"sb": ProcessStatus(state)}, schemas=schemas)


ELECTING = voter(OLD, "electing")


@pytest.mark.parametrize(
    ("installed", "in_use", "reports", "expected"),
    [
        (NEW, OLD, [voter(OLD)], "resigns"),
        (NEW, OLD, [voter({})], "resigns"),
        (NEW, OLD, [ELECTING] * 9, "waits"),
        (NEW, OLD, [*[ELECTING] * 9, voter(OLD), ELECTING], "resigns"),
        (NEW, OLD, [voter(OLD, "no quorum")] * 10, "converts"),
        (NEW, OLD, [HostStatus({}, schemas=OLD)] * 10, "converts"),
        (NEW, OLD, [voter(NEW)] * 10, "converts"),
        (NEW, NEW, [voter(OLD)], "runs northd"),
        (OLD, NEW, [voter(NEW)], "runs northd"),
    ],
)
def test_an_upgraded_leader_converts_only_when_no_older_voter_can_run_northd(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    installed: dict[str, str],
    in_use: dict[str, str],
    reports: list[HostStatus],
    expected: str,
) -> None:
    config, tool = Mock(directory=tmp_path, tls=None), AsyncMock()
    databases = Databases(config)
    for name, version in in_use.items():
        databases.servers[name] = Mock()
        databases.clients[name] = Mock(call=AsyncMock(return_value={"version": version}))
        databases.status[name] = RaftStatus(leads=True, leader="tcp:127.0.0.1:6643")
    monkeypatch.setattr(databases, "_ask", AsyncMock())
    monkeypatch.setattr(schema_upgrade, "run_tool", tool)
    states = [Mock(statuses={"own": voter(installed, "leader"), "other": report}) for report in reports]
    monkeypatch.setattr(schema_upgrade, "read_state", AsyncMock(side_effect=states))
    upgrade = schema_upgrade.SchemaUpgrade(config, Mock(), databases)
    upgrade.installed = installed

    for _ in reports:
        asyncio.run(upgrade.step("cluster"))
    asyncio.run(databases.follow_leaders())

    assert databases.servers["sb"].restart.called == (expected == "resigns")
    assert tool.await_count == (2 if expected == "converts" else 0)
    assert databases.northd.wanted == (expected == "runs northd")
