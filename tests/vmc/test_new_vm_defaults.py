"""The defaults of new VMs and images, and the warnings about changes that rename disks."""

import json

import msgspec
import pytest
from virtual_cloud import VirtualCloud

from plasmacloud.base import store_keys
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.hardware_changes import renaming_warnings
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.images import default_cloud_init
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_an_upgraded_cluster_gives_new_vms_and_images_the_defaults_and_a_replaced_image_keeps_its_setting():
    (cloud := VirtualCloud()).write(store_keys.RELEASE + "defaults", {"hardware": 4, "image_cloud_init": False})
    cloud.write(IMAGES + "default/old", CatalogEntry(version="1"))
    cloud.write(IMAGES + "default/deleted", CatalogEntry(version=""))
    assert (await vms.launch(cloud, "ticker", "new", dry_run=True)).hardware == NEWEST
    chosen = [await default_cloud_init(cloud, "default", name) for name in ("new", "deleted", "old")]
    assert chosen == [True, True, None]


DISKS = (Disk(volume="logs", slot=2), Disk(volume="data", slot=0), Disk(volume="scratch", slot=1, bus="scsi"))
SEEDED = VmSpec(name="db", uuid="ab" * 16, image="i", hardware=4, cloud_init="seed", devices=Devices(disks=DISKS))


@pytest.mark.parametrize(
    ("before", "after", "renamed"),
    [
        ({}, {"hardware": 5}, "data from /dev/vdc to /dev/vdb, logs from /dev/vdd to /dev/vdc"),
        ({"cloud_init": ""}, {}, "data from /dev/vdb to /dev/vdc, logs from /dev/vdc to /dev/vdd"),
        ({}, {"devices": Devices(disks=DISKS[:1])}, "logs from /dev/vdd to /dev/vdc"),
        ({"cloud_init": ""}, {"cloud_init": "", "hardware": 5}, ""),
        ({"cloud_init": "", "hardware": 5}, {"hardware": 5}, ""),
        ({}, {"hardware": 5, "devices": Devices(disks=DISKS, guest_type="windows")}, ""),
    ],
)
def test_a_change_that_renames_disks_names_them(before, after, renamed):
    warnings = renaming_warnings(*(msgspec.structs.replace(SEEDED, **each) for each in (before, after)))
    assert [f"disk {renamed};" in each for each in warnings] == [True] * bool(renamed)


@in_virtual_time
async def test_raising_the_hardware_version_warns_even_in_a_dry_run():
    cloud, warnings = VirtualCloud(), []
    await vms.create(cloud, msgspec.structs.replace(SEEDED, image="ticker"), CloudInit(user_data=""))
    await vms.change(cloud, "db", hardware=5, warn=warnings.append, dry_run=True)
    assert "data from /dev/vdc to /dev/vdb" in json.dumps(warnings)
