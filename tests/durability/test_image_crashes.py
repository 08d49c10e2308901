"""An image and its checksums survive a power cut at any point of an import, a conversion or a deletion."""

import asyncio
import contextlib
import errno
import json
import os
from unittest.mock import AsyncMock, Mock, patch

import pytest

from plasmacloud.vmc.storage.builtin.files.crc_file import crc_path
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.images import catalog as catalog_module
from plasmacloud.vmc.storage.builtin.images import inbox, old_layout
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.shared.images.image_files import files_of, image_at, inbox_files_of
from plasmacloud.vmc.storage.shared.images.importing import receive_file
from plasmacloud.vmc.storage.shared.images.protocol import ImportImage

FIRST, SECOND = b"first" * 200, b"second" * 200


@pytest.fixture
def images(crashes, monkeypatch):
    monkeypatch.setattr(catalog_module, "publish_entry", AsyncMock())
    monkeypatch.setattr(catalog_module, "swap_entry", AsyncMock())
    monkeypatch.setattr(inbox, "is_busy", lambda _: False)
    (crashes.root / "checksums-required").touch()
    (directory := crashes.root / "images").mkdir()
    return directory


def read_image(images):
    """Return the image's data as a restarted server finds it. A stored file must match its checksums."""
    old_layout.convert(images)
    for path in (*files_of(images, "debian"), *inbox_files_of(images, "debian")):
        return StoredFiles(images.parent).read(path, 0, path.stat().st_size) if image_at(path) else path.read_bytes()
    return None


def import_image(catalog, version, data):
    request = ImportImage(name="debian", must_boot=False)
    with catalog.draft("debian") as draft:
        session, copy = AsyncMock(**{"receive_part.side_effect": [data, b""]}), SharingCopy(draft, 0)
        asyncio.run(receive_file(draft, Mock(), None, request, session, copy.write))
        copy.finish()
        asyncio.run(catalog.add("debian", draft, ".raw", version, replace=True))


def fetch_image(catalog, version, data):
    async def fetch_volume(_source, _volume, draft, *_):
        (copy := SharingCopy(draft, 0)).write(0, data)
        copy.finish()

    entry = Mock(version=version, file="debian.raw")
    with patch.multiple(
        catalog_module,
        open_volumes=lambda *_: contextlib.nullcontext(),
        fetch_volume=fetch_volume,
        decode_entry=lambda _: entry,
    ):
        asyncio.run(catalog._fetch("debian", entry))


def test_an_image_is_imported_replaced_and_deleted_atomically(crashes, images):
    with crashes.recording(None):
        catalog = ImageCatalog(None, "pool", images, None)
        for version, data in (("v2", FIRST), ("v1", SECOND)):
            import_image(catalog, version, data)
            crashes.acknowledge(data)
        os.link(files_of(images, "debian")[0], images / "debian.raw")  # The old layout has not been dropped yet.
        asyncio.run(catalog.delete("debian"))
        crashes.acknowledge(None)
    crashes.verify(lambda: read_image(images))


@pytest.mark.parametrize("store", [import_image, fetch_image])
def test_the_first_image_survives_although_the_drive_was_full_when_the_server_started(crashes, images, store):
    with patch.object(os, "mkdir", side_effect=OSError(errno.ENOSPC, "injected")):
        catalog = ImageCatalog(AsyncMock(), "pool", images, Mock(fetch=lambda copy: copy(None)))
    with crashes.recording(None):
        store(catalog, "v1", FIRST)
        crashes.acknowledge(FIRST)
    crashes.verify(lambda: read_image(images))


def test_a_file_leaves_the_inbox_only_when_its_copy_is_durable_and_does_not_return(crashes, images):
    (file := images / "debian.raw").write_bytes(FIRST)
    catalog = ImageCatalog(Mock(get=AsyncMock(return_value=Mock(first=None))), "pool", images, None)
    with crashes.recording(FIRST):
        asyncio.run(catalog._take(file))
        assert not file.exists()
        asyncio.run(catalog.delete("debian"))
        crashes.acknowledge(None)
    crashes.verify(lambda: read_image(images))


@pytest.mark.parametrize("is_own_file_system", [False, True])
def test_an_old_image_keeps_its_checksums_throughout_its_conversion(crashes, images, monkeypatch, is_own_file_system):
    def link_within_images(source, target, link=os.link):
        if "image-checksums" in str(source):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        link(source, target)

    if is_own_file_system:
        monkeypatch.setattr(os, "link", link_within_images)
    (copy := SharingCopy(file := images / "debian.raw", 0)).write(0, FIRST)
    copy.finish()
    (crashes.root / "image-checksums").mkdir()
    crc_path(file).rename(crashes.root / "image-checksums" / "debian.raw.crc")
    record = {"version": "v1", "agreed": "v1", "size_bytes": len(FIRST), "mtime_ns": file.stat().st_mtime_ns}
    (crashes.root / "image-versions.json").write_text(json.dumps({"debian": record}))
    with crashes.recording((FIRST, ["v1"])):
        old_layout.convert(images)
        old_layout.drop(images)
    crashes.verify(lambda: (read_image(images), [it.version for it in map(image_at, files_of(images, "debian")) if it]))
