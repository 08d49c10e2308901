"""Names that are joined into a path, key or identifier come out of it unchanged, whatever separators they contain."""

import asyncio
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.common.network_model.nics import Nic, parse_nic
from plasmacloud.flaredb.labels import label_value, make_key, read_key
from plasmacloud.identity.projects import project_of, qualify, relative_name, short_name
from plasmacloud.lightningstor import records as objects
from plasmacloud.lightningstor.metadata import entries
from plasmacloud.prismnet.acls import _spelled
from plasmacloud.vmc.host.data_dir import file_stem, run_stem
from plasmacloud.vmc.host.guest_files import remove_leftovers
from plasmacloud.vmc.host.qemu.confinement import guest_user
from plasmacloud.vmc.host.qemu.device_options import Drive
from plasmacloud.vmc.host.qemu.nbd_connection import connections_of, placeholder_node
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.snapshots import parse_snapshot_image, snapshot_image
from plasmacloud.vmc.model.storage_records import Copies, disk_name, volume_export_name
from plasmacloud.vmc.service.visibility import vm_of_disk
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.shared.disks.record_view import vm_of
from plasmacloud.vmc.storage.shared.images.catalog import Content
from plasmacloud.vmc.storage.shared.images.formats import ENDINGS, image_of_file

UUID = "abcdef01-0000-4000-8000-000000000000"
SNAPSHOT = "0123456789abcdef"
# The words resemble what the product itself appends to names.
WORDS = st.sampled_from(["db", "g1", "nic1", "abcdef01", "root", "volume", "raw", "default"])
NAMES = st.lists(WORDS, min_size=1, max_size=2).map("-".join)
FULL_NAMES = st.builds(qualify, NAMES, NAMES)
VOLUMES = st.just("") | NAMES
few = settings(max_examples=30, deadline=None)


@few
@given(NAMES, NAMES, NAMES)
def test_a_qualified_name_round_trips_in_every_project(name, project, other_project):
    full_name = qualify(name, project)
    assert (short_name(full_name), project_of(full_name)) == (name, project)
    assert qualify(relative_name(full_name, other_project), other_project) == full_name


@few
@given(FULL_NAMES, FULL_NAMES)
def test_a_disk_name_resolves_to_its_vm_even_after_a_rename(vm, new_name):
    disk = disk_name(vm, UUID)
    assert vm_of(records.COPIES + disk) == vm_of(records.OWNERS + vm) == vm_of_disk({}, disk) == vm
    copies = Copies(vm=new_name, original_name=vm, uuid=UUID, pool="default", epoch=1, server="s1")
    view = {records.COPIES + copies.disk: SimpleNamespace(value=msgspec.json.encode(copies))}
    assert vm_of_disk(view, disk) == new_name


@few
@given(FULL_NAMES, VOLUMES)
def test_an_nbd_export_name_resolves_to_its_volume(vm, volume):
    root = records.export_name(vm, UUID, 1)
    export = SimpleNamespace(closed=False, guest=UUID, find={volume: "file"}.get)
    listener = SimpleNamespace(exports={root: export})
    assert NbdListener._find(listener, volume_export_name(root, volume), UUID) == (export, volume, "file")


@few
@given(st.sets(VOLUMES, min_size=1, max_size=4))
def test_block_node_names_resolve_to_their_volume(volumes):
    nodes = {volume: placeholder_node(Drive(volume, "disk", "virtio"), 0)["node-name"] for volume in volumes}
    for volume, node in nodes.items():
        assert connections_of(volume, nodes.values()) == {node}


@few
@given(FULL_NAMES, st.frozensets(VOLUMES, max_size=3))
def test_snapshot_file_names_resolve_to_their_disk_and_volumes(vm, volumes):
    with tempfile.TemporaryDirectory() as folder:
        files, disk = SnapshotFiles(Path(folder)), disk_name(vm, UUID)
        files.begin(SNAPSHOT, disk)
        for volume in volumes:
            files.path(SNAPSHOT, volume, draft=True).touch()
            assert parse_snapshot_image(snapshot_image(SNAPSHOT, volume)) == (SNAPSHOT, volume)
        files.publish(SNAPSHOT)
        assert files.stored() == {SNAPSHOT: (disk, volumes)}


@few
@given(FULL_NAMES, st.sampled_from(["mon", "tpm-state", "nic1.abcdef01.nic"]))
def test_a_host_attributes_files_to_their_guest_and_generation(vm, suffix):
    with tempfile.TemporaryDirectory() as folder:
        old, current = (Path(folder, f"{run_stem(vm, UUID, generation)}.{suffix}") for generation in (1, 10))
        old.touch()
        current.touch()
        remove_leftovers(SimpleNamespace(path=Path(folder), vms=Path(folder)), {run_stem(vm, UUID, 10)}, ())
        assert (old.exists(), current.exists()) == (False, True)
        assert guest_user(current.name) == guest_user(file_stem(vm, UUID))


@few
@given(FULL_NAMES, st.sampled_from(ENDINGS), st.booleans())
def test_an_image_can_be_deleted_by_its_name_or_its_file_name(name, ending, by_file):
    image = f"1.0-{name}"
    assert image_of_file(image + ending) == image
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "images", image + ending)
        file.parent.mkdir()
        file.touch()
        catalog = ImageCatalog(None, "default", file.parent, None)
        with patch(f"{ImageCatalog.__module__}.publish_entry") as publish:
            asyncio.run(catalog.delete(file.name if by_file else image))
        publish.assert_awaited_once_with(None, f"{IMAGES}default/{image}", Content())
        assert not file.exists()


@few
@given(FULL_NAMES)
def test_network_names_survive_in_segments_and_ovn_identifiers(name):
    nic = Nic("ovn", name, "10.0.0.5", 24)
    assert parse_nic(str(nic)) == nic
    assert _spelled(name).translate(str.maketrans("_.", "-@")) == name


@few
@given(NAMES, st.text("ov/@.é\1", min_size=1))
def test_an_object_has_the_same_catalog_entry_under_each_of_its_store_keys(bucket, key):
    with patch.object(entries, "decode_summary", return_value=SimpleNamespace(id="v1", place="0001")):
        entry = entries.version_key(bucket, key, "v1")
        head, older = entries.record_keys(entry, b"")
        assert head == objects.head_key(bucket, key)
        assert entries.entry_key(head) == entries.entry_key(older) == entry


@few
@given(st.dictionaries(*[st.text("a=,\0\xfd\xff", min_size=1)] * 2))
def test_labels_round_trip_through_a_series_key(labels):
    key = make_key(labels)
    assert read_key(key) == {name: label_value(key, name).decode() for name in labels} == labels
