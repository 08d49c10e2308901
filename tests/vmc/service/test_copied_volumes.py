"""The settings of a volume survive a clone and a restore."""

import pytest

from plasmacloud.vmc.model.configuration import configuration_of, configure
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service.snapshots.copies import clone_template, with_pending_changes
from plasmacloud.vmc.service.snapshots.upload import created_from

MIB = 1 << 20
SPEC = configure(
    VmSpec(name="db", uuid="0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5", image="debian", hardware=3),
    Configuration(cdrom="installer", disks={"data": WantedDisk(size_bytes=8 * MIB, drive_class="ssd")}),
)
SIZES = {"": MIB, "data": 8 * MIB, SPEC.devices.cdrom: MIB}


def cloned(spec):
    snapshot = Snapshot(id="1f", name="first", uuid=spec.uuid, disk=spec.disk, pool=spec.pool, taker="a", sizes=SIZES)
    return clone_template(spec, snapshot)


def restored(spec):
    return created_from(spec, "2f", SIZES)


@pytest.mark.parametrize("first", [cloned, restored])
@pytest.mark.parametrize("second", [cloned, restored])
def test_a_copy_shows_the_name_of_its_cd_and_keeps_it_when_that_name_is_applied(first, second):
    copy = second(first(SPEC))
    settings = configuration_of(copy)
    assert (settings.cdrom, settings.disks["data"].drive_class) == ("installer", "ssd")
    assert configure(copy, settings) == copy
    assert configuration_of(configure(copy, Configuration(cdrom="drivers"))).cdrom == "drivers"


def test_a_disk_that_was_still_to_grow_at_the_backup_is_restored_in_its_new_size():
    copy = created_from(SPEC, "2f", SIZES | {"data": 4 * MIB})
    assert configuration_of(copy).disks["data"].size_bytes == 8 * MIB


def test_a_clone_gets_the_disks_sizes_and_cd_that_the_pool_has_not_provided_yet():
    disks = {"data": WantedDisk(size_bytes=9 * MIB), "logs": WantedDisk(size_bytes=MIB)}
    changed = configure(SPEC, Configuration(cdrom="drivers", disks=disks))
    settings = configuration_of(with_pending_changes(cloned(changed), changed))
    assert settings.cdrom == "drivers"
    assert {name: (disk.size_bytes, disk.image, disk.attached) for name, disk in settings.disks.items()} == {
        "data": (9 * MIB, "snapshot:1f:data", True),
        "logs": (MIB, "", True),
    }
