"""A spec file still matches its VM after a restore or a move."""

import json

import pytest
from msgspec.structs import replace

from plasmacloud.vmc.model.configuration import configure
from plasmacloud.vmc.model.origins import with_origins
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.spec_file import describe, read_descriptions

TABLE = {"image": "debian", "disks": {"data": {"size": "1MiB"}, "tools": {"image": "tools"}}}


def described(table):
    return read_descriptions(json.dumps({"vm": {"db": table}}), "vms.yaml")["db"]


ORIGINAL = configure(VmSpec(name="db", uuid="0" * 32, image="debian"), described(TABLE).configuration)
RESTORED_BY_0_4 = replace(
    ORIGINAL,
    image=snapshot_image("0" * 16, ""),
    disk_bytes=512,
    instance_id=ORIGINAL.uuid,
    volumes=tuple(it.copied_from(snapshot_image("0" * 16, it.name), it.size_bytes or 512) for it in ORIGINAL.volumes),
)
RESTORED = with_origins(RESTORED_BY_0_4, ORIGINAL)


@pytest.mark.parametrize("spec", [RESTORED, RESTORED_BY_0_4, ORIGINAL.in_pool("fast").in_pool("ceph")])
def test_the_original_file_and_the_export_show_no_change(spec):
    assert described(TABLE).differences(spec) == {}
    assert described(describe(WantedVm.of(spec))).differences(spec) == {}


def test_a_vm_that_was_restored_twice_is_exported_with_its_original_images_and_exact_sizes():
    table = describe(WantedVm.of(with_origins(RESTORED_BY_0_4, RESTORED)))
    assert (table["image"], table["disk"]) == ("debian", "512B")
    assert table["disks"] == {"data": {"size": "1MiB"}, "tools": {"image": "tools", "size": "512B"}}


@pytest.mark.parametrize("field", ["image", "pool"])
def test_another_image_or_pool_is_still_a_difference(field):
    assert list(described(TABLE | {field: "other"}).differences(RESTORED.in_pool("fast"))) == [field]
