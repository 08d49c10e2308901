"""The state that a storage server reports for a disk."""

import asyncio
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import kept_events
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.processes.messages import StepBasis
from plasmacloud.vmc.storage.shared.disks.steps import Make


def test_an_image_that_is_not_there_is_mentioned_once_for_each_generation(tmp_path: Path) -> None:
    try:
        qemu = find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    files = PoolDirectory(tmp_path)

    async def main() -> None:
        disk = Disk(
            Pool(files=files, stored=StoredFiles(files.directory), qemu=qemu, changed=lambda _: None),
            DiskMetadata(vm="web", uuid="0123456789"),
        )
        for generation in (1, 1, 1, 2, 2):
            await disk.do(Make("missing", 0), generation)
            assert "missing" in disk.state().problem

    try:
        with kept_events() as events:
            asyncio.run(main())
    finally:
        files.close()
    assert [event["generation"] for event in events if event["level"] == "warning"] == [1, 2]


@pytest.mark.parametrize("read", ["state", "replica_state"])
def test_states_agree_if_the_root_volume_appears_while_they_are_read(tmp_path, monkeypatch, read):
    files = PoolDirectory(tmp_path)

    async def main():
        disk = Disk(
            Pool(files=files, stored=StoredFiles(files.directory), qemu=None, changed=lambda _: None),
            DiskMetadata(vm="web", uuid="0123456789"),
        )
        original = getattr(disk, read)

        def read_then_create():
            state = original()
            disk.replica.files.create(ROOT, 1 << 20)
            return state

        monkeypatch.setattr(disk, read, read_then_create)
        return StepBasis.of(disk)

    try:
        basis = asyncio.run(main())
    finally:
        files.close()
    assert basis.disk.exists == (ROOT in basis.replica.sizes)
