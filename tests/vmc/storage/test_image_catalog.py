"""A server's images follow the catalog, and no file is lost that the catalog has never known."""

import asyncio
import contextlib
import hashlib
import json
import os
import struct
import subprocess
from unittest.mock import AsyncMock, Mock

import pytest
from replica_rig import DATA, flip, write_old_digests
from virtual_cloud import VirtualCloud

from plasmacloud.base.files.directory_watch import watch_directories
from plasmacloud.vmc.model.image_catalog import IMAGES, decode_entry, next_entry
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.builtin.decisions.catalog_steps import Action, next_action
from plasmacloud.vmc.storage.builtin.files.crc_file import crc_path
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.images import catalog as catalog_module
from plasmacloud.vmc.storage.builtin.images import inbox
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.shared.images import provisioning
from plasmacloud.vmc.storage.shared.images.catalog import Content, publish_entry
from plasmacloud.vmc.storage.shared.images.formats import ImageError
from plasmacloud.vmc.storage.shared.images.image_files import files_of, inbox_files, stored_images
from plasmacloud.vmc.storage.shared.images.importing import receive_file
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock, ImageRefused, ImportImage, ReadImage
from plasmacloud.vmc.storage.shared.images.provisioning import list_images, make_disk
from support.virtual_time import in_virtual_time, running
from support.wait import wait_until_async

FIRST = next_entry(None, "v1", "a.raw")
SECOND = next_entry(FIRST, "v2", "a.raw")
DELETED = next_entry(SECOND, "", "")
KEY = IMAGES + "default/debian"


@pytest.mark.parametrize(
    ("case", "whole", "damaged", "entry", "action", "versions"),
    [
        ("a new server", [], [], SECOND, Action.FETCH, ["v2"]),
        ("a new server and a deleted image", [], [], DELETED, Action.NONE, []),
        ("up to date", ["v2"], [], SECOND, Action.NONE, []),
        ("a truncated file", [], ["v2"], SECOND, Action.FETCH, ["v2"]),
        ("offline during a replacement", ["v1"], [], SECOND, Action.FETCH, ["v2"]),
        ("an interrupted replacement", ["v1", "v2"], [], SECOND, Action.DELETE, ["v1"]),
        ("offline during a replacement and a deletion", ["v1"], [], DELETED, Action.DELETE, ["v1"]),
        ("a truncated file of a deleted image", [], ["v1"], DELETED, Action.DELETE, ["v1"]),
        ("offline during a new import", ["v1"], [], next_entry(DELETED, "v3", "a.raw"), Action.FETCH, ["v3"]),
        ("an empty store", ["v2"], [], None, Action.PUBLISH, ["v2"]),
        ("an empty store and a truncated file", [], ["v2"], None, Action.NONE, []),
        ("a store restored to an earlier version", ["v2"], [], FIRST, Action.PUBLISH, ["v2"]),
        ("a store restored to a deletion", ["v2"], [], next_entry(FIRST, "", ""), Action.PUBLISH, ["v2"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_next_action_follows_from_the_versions_and_the_entry(case, whole, damaged, entry, action, versions):
    chosen, subjects = next_action(whole, damaged, entry)
    assert (chosen, list(subjects)) == (action, versions), case


def fill(draft, data):
    (copy := SharingCopy(draft, 0)).write(0, data)
    copy.finish()


async def add(catalog, version, *, replace=True):
    with catalog.draft("debian") as draft:
        fill(draft, version.encode())
        await catalog.add("debian", draft, ".raw", version, replace=replace)


@pytest.fixture
def images(tmp_path, monkeypatch):
    monkeypatch.setattr(inbox, "_SETTLED_S", 0)
    (directory := tmp_path / "images").mkdir()
    return directory


def new_catalog(images, cloud=None):
    async def fetch(copy):
        await copy(None)

    return ImageCatalog(cloud or VirtualCloud(), "default", images, Mock(fetch=fetch))


async def settle(catalog):
    """Follow the catalog, and return whether that has come to an end."""
    for _ in range(4):
        if await catalog._follow_all({it.key.decode(): it for it in await catalog._client.get(IMAGES, prefix=True)}):
            return True
    return False


async def content(catalog):
    source = catalog.open(ReadImage(name="debian"))
    return await source.read("", 0, source.sizes[""])


async def version_in(cloud):
    return (entry := decode_entry((await cloud.get(KEY)).first)) and entry.version


@in_virtual_time
async def test_a_file_in_the_inbox_becomes_an_image_only_when_it_is_closed(images):
    catalog = new_catalog(images, cloud := VirtualCloud())
    with (images / "debian.img").open("wb", buffering=0) as stalled:
        stalled.write(DATA[:5000])
        assert not await settle(catalog)
        assert ("debian" in list_images(images), await version_in(cloud)) == (False, None)
        assert [(it.name, it.format, "being written" in it.problem) for it in catalog.with_inbox(())] == [
            ("debian", "", True)
        ]
        with pytest.raises(ImageRefused):
            await content(catalog)
        stalled.write(DATA[5000:] + bytes(9 << 20) + b"end")
    assert await settle(catalog)
    expected = DATA + bytes(9 << 20) + b"end"
    assert (await content(catalog), await version_in(cloud)) == (expected, hashlib.sha256(expected).hexdigest())
    assert (inbox_files(images), catalog.problems) == ([], {})
    flip(files_of(images, "debian")[0], 0)
    with pytest.raises(BadBlock):
        await content(catalog)


@pytest.mark.parametrize("remedy", ["remove", "replace"])
@in_virtual_time
async def test_an_interrupted_copy_over_an_image_replaces_nothing(images, remedy):
    await add(catalog := new_catalog(images, cloud := VirtualCloud()), "first")
    (file := images / "debian.raw").write_bytes(b"sec")
    assert await settle(catalog)
    assert (await content(catalog), await version_in(cloud)) == (b"first", "first")
    assert "differs from the pool's image" in catalog.problems[file]
    file.unlink() if remedy == "remove" else await add(catalog, "second")
    assert await settle(catalog)
    assert (inbox_files(images), catalog.problems, len(stored_images(images))) == ([], {}, 1)


@pytest.mark.parametrize("kind", ["qcow2", "vmdk", "raw"])
@in_virtual_time
async def test_a_truncated_file_is_not_imported_and_stays_in_the_inbox_until_it_is_complete(images, kind, monkeypatch):
    monkeypatch.setattr(provisioning, "_INBOX_S", 0)
    table = struct.pack("<446x4xB3xII48x", 0x83, 1, len(DATA) * 4 // 512) + b"\x55\xaa"
    (raw := images.parent / "raw").write_bytes(table + DATA * 4)
    qemu, file = find_qemu(), images / f"debian.{kind}"
    subprocess.run([qemu.img, "convert", "-O", kind, raw, file], env=qemu.full_environment(), check=True)
    whole, catalog = file.read_bytes(), new_catalog(images, cloud := VirtualCloud())
    os.truncate(file, len(whole) - len(DATA))
    assert await settle(catalog)
    assert (list(catalog.problems), await version_in(cloud)) == ([file], None)
    options = {"progress": print, "lock": 1, "must_boot": False, "verifier": catalog.verifier}
    with pytest.raises(ImageError, match="still in the inbox"):
        await make_disk(find_qemu(), images, "debian", 0, images.parent / "disk.raw", **options)

    async def receive(draft, **fields):
        session = AsyncMock(**{"receive_part.side_effect": [file.read_bytes(), b""]})
        request = ImportImage(name="debian", must_boot=False, **fields)
        await receive_file(images.parent / draft, Mock(), find_qemu(), request, session)

    with pytest.raises(ImageRefused, match=r"incomplete|truncated"):
        await receive("refused")
    if kind == "raw":
        await receive("vouched for", sha256=hashlib.sha256(file.read_bytes()).hexdigest())
        await receive("restored", restored=True)
    file.write_bytes(whole)
    assert await settle(catalog)
    assert (await content(catalog), inbox_files(images)) == (whole, [])


@pytest.mark.parametrize("name", ["My disk (1).raw", "ticker.raw", "debian.crc"])
@in_virtual_time
async def test_a_file_with_an_unusable_name_stays_in_the_inbox_with_a_reason(images, name):
    (file := images / name).write_bytes(DATA)
    assert await settle(catalog := new_catalog(images))
    assert (inbox_files(images), catalog.problems[file].startswith("rename")) == ([file], True)


@in_virtual_time
async def test_the_later_of_two_concurrent_imports_replaces_nothing(images):
    catalog = new_catalog(images)
    imports = (add(catalog, version, replace=False) for version in ("first", "second"))
    _, refusal = await asyncio.gather(*imports, return_exceptions=True)
    assert isinstance(refusal, ImageRefused)
    assert await content(catalog) == b"first"
    with pytest.raises(ImageRefused):
        catalog.open(ReadImage(name="debian", version="second"))


@pytest.mark.parametrize("newest", ["fetched", "imported"])
@in_virtual_time
async def test_a_fetched_image_does_not_replace_one_that_was_imported_meanwhile(images, monkeypatch, newest):
    async def fetch_volume(_source, _volume, draft, *_):
        fill(draft, b"fetched")
        if newest == "imported":
            await add(catalog, newest)

    monkeypatch.setattr(catalog_module, "open_volumes", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(catalog_module, "fetch_volume", fetch_volume)
    await add(catalog := new_catalog(images, cloud := VirtualCloud()), "old")
    await publish_entry(cloud, KEY, Content("fetched", "debian.raw"))
    assert await settle(catalog)
    assert (await content(catalog), len(os.listdir(images / ".stored"))) == (newest.encode(), 1)


@pytest.mark.parametrize(("version", "file"), [("../../x", "debian.raw"), ("v1", "../debian.raw"), ("v1", "other")])
@in_virtual_time
async def test_an_entry_cannot_name_a_file_outside_its_folder(images, monkeypatch, version, file):
    monkeypatch.setattr(catalog_module, "open_volumes", opened := Mock())
    await publish_entry(cloud := VirtualCloud(), KEY, Content(version, file))
    assert not await settle(new_catalog(images, cloud))
    opened.assert_not_called()


@in_virtual_time
async def test_an_idle_server_looks_at_its_images_once_a_minute(images, monkeypatch):
    monkeypatch.setattr(catalog := new_catalog(images), "_follow_all", look := AsyncMock(return_value=True))
    async with running(catalog.follow()):
        await asyncio.sleep(150)
    assert look.await_count == 3


def test_a_new_file_ends_the_wait_for_a_change(tmp_path):
    async def test():
        with watch_directories(tmp_path) as change:
            waiting = asyncio.create_task(change(3600))
            (tmp_path / "new").touch()
            await wait_until_async(waiting.done)

    asyncio.run(test())


def old_image(images, checksums):
    """Store an image as the releases up to 0.6.0 do."""
    fill(file := images / "debian.raw", DATA)
    (folder := images.parent / "image-checksums").mkdir()
    (images.parent / "checksums-required").touch()
    status, crcs = file.stat(), crc_path(file).rename(folder / "debian.raw.crc")
    if checksums != "crc":
        crcs.unlink()
    if checksums == "sums":
        write_old_digests(file, f"{status.st_ino} {status.st_mtime_ns}".encode(), size_bytes=len(DATA))
        file.with_suffix(".sums").rename(folder / "debian.raw.sums")
    record = {"version": "v1", "agreed": "v1", "size_bytes": len(DATA), "mtime_ns": status.st_mtime_ns}
    (images.parent / "image-versions.json").write_text(json.dumps({"debian": record}))
    return file


@pytest.mark.parametrize("checksums", ["crc", "sums"])
@in_virtual_time
async def test_an_old_image_keeps_its_version_its_blocks_and_its_checksums(images, checksums):
    status = old_image(images, checksums).stat()
    catalog = new_catalog(images, cloud := VirtualCloud())
    assert await settle(catalog)
    assert (await content(catalog), await version_in(cloud)) == (DATA, "v1")
    (file,) = files_of(images, "debian")
    assert file.stat().st_ino == status.st_ino
    assert sorted(os.listdir(images.parent)) == ["checksums-required", "images"]
    flip(file, 0)
    with pytest.raises(BadBlock):
        await content(catalog)


@in_virtual_time
async def test_an_old_image_that_has_lost_its_checksums_is_still_refused(images):
    old_image(images, "none")
    with pytest.raises(OSError, match="has lost its checksums"):
        await content(new_catalog(images))


@in_virtual_time
async def test_an_old_pool_that_was_copied_without_its_times_keeps_its_images(images):
    os.utime(old_image(images, "crc"), ns=(1, 1))
    catalog = new_catalog(images, cloud := VirtualCloud())
    assert await settle(catalog)
    assert (await content(catalog), await version_in(cloud)) == (DATA, "v1")


@in_virtual_time
async def test_an_upload_that_is_shorter_than_announced_is_refused(images):
    session = AsyncMock(receive_part=AsyncMock(side_effect=[bytes(512), b""]))
    request = ImportImage(name="debian", size_bytes=1024, must_boot=False)
    with pytest.raises(ImageRefused, match="512 bytes instead of 1024"):
        await receive_file(images / "draft", Mock(), None, request, session)
