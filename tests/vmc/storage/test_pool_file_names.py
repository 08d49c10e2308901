"""A pool finds every volume again under the names that it was stored with."""

import tempfile
from contextlib import closing
from pathlib import Path

from hypothesis import example, given, settings
from hypothesis import strategies as st

from plasmacloud.identity.projects import qualify
from plasmacloud.vmc.model.storage_records import disk_name
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory

# The names are prefixes of each other, and some end like the name of a disk.
NAMES = st.sampled_from(["db", "db-1", "db-00000000", "db-00000001", "shop", "shop-abcdef01", "raw"])
VMS = st.builds(qualify, NAMES, st.just("default") | NAMES.filter(lambda name: name != "db"))


@given(st.lists(st.tuples(VMS, st.sets(NAMES, max_size=2)), max_size=4))
@example([("db@shop", {"data"})])
@example([("db", {"shop-abcdef01"}), ("db-00000000@shop", {"data"})])
@settings(max_examples=40, deadline=None)
def test_volumes_are_listed_and_removed_with_their_own_disk(vms):
    with tempfile.TemporaryDirectory() as folder, closing(PoolDirectory(Path(folder))) as pool:
        expected = {}
        for number, (vm, volumes) in enumerate(vms):
            disk = disk_name(vm, f"{number:08x}")
            pool.write_metadata(disk, DiskMetadata(vm=vm, uuid=f"{number:08x}"))
            expected[disk] = {volume: len(volume) for volume in ("", *volumes)}
            for volume in expected[disk]:
                for suffix in (".raw", ".changes", ".aside-1"):
                    pool.path(disk, volume).with_suffix(suffix).write_text(volume)

        for disk in list(expected):
            assert pool.volumes() == expected
            assert pool.read_metadata().keys() == expected.keys()
            pool.remove(disk)
            del expected[disk]
        assert not list(Path(folder, "disks").iterdir())
