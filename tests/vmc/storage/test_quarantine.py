"""The quarantine of surplus replicas across restarts of their server."""

import asyncio

import pytest

from plasmacloud.vmc.storage.builtin.server.quarantine import QUARANTINE_S, Quarantine


@pytest.mark.parametrize(("store_id", "epoch", "continues"), [(1, 7, True), (2, 7, False), (1, 8, False)])
def test_a_quarantine_continues_after_a_restart_unless_the_store_or_the_replica_differs(
    tmp_path, store_id, epoch, continues
):
    before = Quarantine(tmp_path / "file", 500)
    assert not before.has_ended("disk", 1, 7, 500)
    asyncio.run(before.save(500 + QUARANTINE_S - 10))
    after = Quarantine(tmp_path / "file", 0)
    assert [after.has_ended("disk", store_id, epoch, at_s) for at_s in (9, 10)] == [False, continues]
