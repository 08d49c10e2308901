"""A probe of a drive gets past the page cache, so it notices a drive that fails only at a sync."""

import asyncio
import contextlib
import errno
import fcntl
import os
from unittest.mock import Mock

import pytest

from plasmacloud.cluster.acceptance import drives
from plasmacloud.vmc.host.checks.system_disk import check_system_disk
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory, open_lock
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth


@pytest.fixture(autouse=True)
def _failing_syncs(monkeypatch):
    monkeypatch.setattr(os, "fdatasync", Mock(side_effect=OSError(errno.EIO, "injected")))


def test_a_pool_drive_reports_a_problem(tmp_path):
    (tmp_path / "disks").mkdir()
    asyncio.run((health := DriveHealth(tmp_path)).check())
    assert "injected" in health.problem


def test_a_pool_drive_that_refuses_writes_despite_free_space_is_full_until_it_accepts_them(tmp_path, monkeypatch):
    (tmp_path / "disks").mkdir()
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.files.health.measure", lambda _: (1 << 40, 1 << 39))
    monkeypatch.setattr(os, "fdatasync", Mock(side_effect=[OSError(errno.EDQUOT, "injected"), None]))
    asyncio.run((health := DriveHealth(tmp_path)).check())
    assert (health.is_full, health.problem) == (True, "")
    for _ in range(2):  # The space is measured before the test write.
        asyncio.run(health.check())
    assert not health.is_full


def test_a_system_disk_without_direct_io_blocks_starts(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=[OSError(errno.EINVAL, "no direct I/O"), 0]))
    assert [condition.blocks_starts for condition in check_system_disk(tmp_path)] == [True]


def test_a_server_whose_shared_lock_was_revoked_writes_no_metadata(tmp_path):
    with contextlib.closing(PoolDirectory(tmp_path, open_lock(tmp_path))) as pool:
        with pytest.raises(OSError, match="injected"):
            pool.write_metadata("web-01234567", DiskMetadata(vm="web", uuid="01234567"))
        assert not pool.read_metadata()


@pytest.mark.parametrize("limit_of_other_phase", ["_SYNCS", "_MAX_BYTES"])
def test_each_phase_of_the_speed_test_fails(tmp_path, monkeypatch, limit_of_other_phase):
    monkeypatch.setattr(drives, "_MAX_BYTES", 4096)
    monkeypatch.setattr(drives, limit_of_other_phase, 0)
    with pytest.raises(OSError, match="injected"):
        drives.measure_drive(tmp_path)
