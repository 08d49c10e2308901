"""A server's images follow the catalog, and no file is lost that the catalog has never known."""

import asyncio
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from virtual_cloud import VirtualCloud

from plasmacloud.vmc.model.image_catalog import IMAGES, next_entry
from plasmacloud.vmc.storage.builtin.decisions.catalog_steps import Action, LocalImage, next_action
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.builtin.images.peers import Peers
from plasmacloud.vmc.storage.shared.images.catalog import Content, publish_entry
from plasmacloud.vmc.storage.shared.images.importing import receive_file
from plasmacloud.vmc.storage.shared.images.protocol import ImageOutcomeUnknown, ImageRefused, ImportImage, ReadImage
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.virtual_time import in_virtual_time, running

FIRST = next_entry(None, "v1", "a.raw")
SECOND = next_entry(FIRST, "v2", "a.raw")
DELETED = next_entry(SECOND, "", "")
OLD = LocalImage(version="v1", agreed="v1")
NEW = LocalImage(version="v2", agreed="v2")


@pytest.mark.parametrize(
    ("case", "local", "entry", "action"),
    [
        ("a new server", None, SECOND, Action.FETCH),
        ("a new server and a deleted image", None, DELETED, Action.NONE),
        ("up to date", NEW, SECOND, Action.NONE),
        ("offline during a replacement", OLD, SECOND, Action.FETCH),
        ("offline during a replacement and a deletion", OLD, DELETED, Action.DELETE),
        ("offline during a deletion and a new import", OLD, next_entry(DELETED, "v3", "a.raw"), Action.FETCH),
        ("the first upgraded server", LocalImage(version="v1"), None, Action.PUBLISH),
        ("the second upgraded server", LocalImage(version="v1"), FIRST, Action.AGREE),
        ("another file copied in by hand", LocalImage(version="x"), FIRST, Action.CONFLICT),
        ("copied in again after a deletion", LocalImage(version="v1"), DELETED, Action.PUBLISH),
        ("overwritten by hand", LocalImage(version="x", agreed="v1"), FIRST, Action.PUBLISH),
        ("an empty store", NEW, None, Action.PUBLISH),
        ("a store restored to an earlier version", NEW, FIRST, Action.PUBLISH),
        ("a store restored to an earlier deletion", NEW, next_entry(FIRST, "", ""), Action.PUBLISH),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_next_action_follows_from_the_local_file_and_the_catalog_entry(case, local, entry, action):
    assert next_action(local, entry) is action, case


def fill(draft, text):
    (copy := SharingCopy(draft, 0)).write(0, text.encode())
    copy.finish()


async def add(catalog, version, *, replace=True):
    with catalog.draft("debian") as draft:
        fill(draft, version)
        await catalog.add("debian", draft, ".raw", version, replace=replace)


@pytest.fixture
def images(tmp_path):
    (directory := tmp_path / "images").mkdir()
    return directory


async def catalog_with_checksums(images):
    catalog = ImageCatalog(VirtualCloud(), "default", images, None)
    catalog.verifier.require_checksums()
    await add(catalog, "first")
    return catalog


@pytest.mark.parametrize("file", ["debian.raw", "debian.img"])
@in_virtual_time
async def test_an_image_that_is_taken_away_and_put_back_keeps_its_checksums(images, file):
    catalog = await catalog_with_checksums(images)
    away = (images / "debian.raw").rename(images.parent / "away")
    catalog._delete_unused_checksums()
    away.rename(images / file)
    catalog._delete_unused_checksums()
    assert catalog.verifier.read(images / file, 0, 5) == b"first"
    await catalog.delete("debian")
    catalog._delete_unused_checksums()
    assert not list(images.parent.glob("image-checksums/*"))


@in_virtual_time
async def test_an_image_stays_readable_if_its_replacement_is_interrupted(images, monkeypatch):
    catalog, rename = await catalog_with_checksums(images), Path.rename
    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", lambda old, new: rename(old, new if new.suffix == ".crc" else images / "no/way"))
        with pytest.raises(ImageOutcomeUnknown):
            await add(catalog, "other")
    assert catalog.verifier.read(images / "debian.raw", 0, 5) == b"first"
    await add(catalog, "third")
    assert [path.name for path in images.parent.glob("image-checksums/*")] == ["debian.raw.crc"]


@in_virtual_time
async def test_an_image_that_an_earlier_release_has_replaced_is_accepted_despite_the_checksums_beside_it(images):
    catalog, path = ImageCatalog(VirtualCloud(), "default", images, None), images / "debian.raw"
    await add(catalog, "first")
    path.write_text("other")
    os.utime(path, ns=(1, 1))
    await catalog._remember("debian", LocalImage(version="other", size_bytes=5, mtime_ns=1))
    catalog.verifier.require_checksums()
    assert catalog.verifier.read(path, 0, 5) == b"other"


@in_virtual_time
async def test_the_later_of_two_concurrent_imports_replaces_nothing(images):
    catalog = ImageCatalog(VirtualCloud(), "default", images, None)
    imports = (add(catalog, version, replace=False) for version in ("first", "second"))
    _, refusal = await asyncio.gather(*imports, return_exceptions=True)
    assert isinstance(refusal, ImageRefused)
    assert (images / "debian.raw").read_text() == "first"
    with pytest.raises(ImageRefused):
        catalog.open(ReadImage(name="debian", version="second"))


@pytest.mark.parametrize("newest", ["fetched", "imported", "copied by hand"])
@in_virtual_time
async def test_a_fetched_image_does_not_replace_a_file_that_has_arrived_meanwhile(images, monkeypatch, newest):
    async def fetch_volume(_source, _volume, draft, *_):
        fill(draft, "fetched")
        if newest == "imported":
            await add(catalog, newest)
        elif newest == "copied by hand":
            (images / "debian.raw").write_text(newest)

    monkeypatch.setattr(f"{ImageCatalog.__module__}.fetch_volume", fetch_volume)
    cloud = VirtualCloud()
    catalog = ImageCatalog(cloud, "default", images, Peers(cloud, "default", "a", PoolTls()))
    await add(catalog, "old")
    await publish_entry(cloud, IMAGES + "default/debian", Content("fetched", "debian.raw"))
    async with running(catalog.follow()):
        await asyncio.sleep(1)
    assert (images / "debian.raw").read_text() == newest


@in_virtual_time
async def test_an_upload_that_is_shorter_than_announced_is_refused(images):
    session = AsyncMock(receive_part=AsyncMock(side_effect=[bytes(512), b""]))
    request = ImportImage(name="debian", size_bytes=1024, must_boot=False)
    with pytest.raises(ImageRefused, match="512 bytes instead of 1024"):
        await receive_file(images / "draft", Mock(), None, request, session)
