"""A share that hangs or has no working locks, a private CA and an unchanged image cost no more than they must."""

import asyncio
import errno
import fcntl
import socket
import ssl
import tempfile
import threading
from unittest.mock import AsyncMock

import msgspec
import pytest

from plasmacloud.backup import share_calls
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.folder import Busy, Folder
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.services import images
from plasmacloud.base.errors import StorageError
from plasmacloud.base.files.identity import claim
from plasmacloud.base.files.scratch import scratch_root
from plasmacloud.common.http_api.http_client import client_tls
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused
from support.memory_store import MemoryClient, asynchronous


def test_a_hung_folder_fails_its_own_requests_and_takes_no_further_threads(tmp_path, monkeypatch):
    def hang(*_, **__):
        calls.append(threading.current_thread().daemon)
        returned.wait(60)
        return []

    async def main():
        place = FolderDestination(tmp_path / "nas")
        for _ in range(2):
            errors = await asyncio.gather(*(place.backups() for _ in range(40)), return_exceptions=True)
            assert all(isinstance(each, StorageError) and "has not answered" in str(each) for each in errors)
        monkeypatch.undo()
        async with FolderDestination(tmp_path / "other").blobs() as blobs:
            assert await blobs.names("") == await asyncio.to_thread(list) == []
        returned.set()
        while share_calls._running[asyncio.get_running_loop()]:
            await asyncio.sleep(0.01)
        assert await place.backups() == []

    calls, returned = [], threading.Event()
    monkeypatch.setattr(share_calls, "ANSWER_S", 0.05)
    monkeypatch.setattr(Folder, "backups", hang)
    asyncio.run(asyncio.wait_for(main(), 60))
    assert 0 < len(calls) <= 40
    assert all(calls)


@pytest.mark.parametrize("code", [0, errno.ENOLCK])
@asynchronous
async def test_two_machines_exclude_each_other_on_a_share_without_working_locks(tmp_path, monkeypatch, code):
    def flock(*_):
        if code:
            raise OSError(code, "no locks")

    claim(tmp_path / "nas", "", what="backup folder")
    (tmp_path / "elsewhere").symlink_to("nas")
    client = MemoryClient()
    monkeypatch.setattr(fcntl, "flock", flock)
    async with FolderDestination(tmp_path / "nas/vms/a").taking(client, "vm", 0) as (_, draft):
        draft.touch()
        monkeypatch.setattr(socket, "gethostname", lambda: "another-machine")
        with pytest.raises(Busy):
            async with FolderDestination(tmp_path / "elsewhere/vms/a").taking(client, "vm", 0):
                pass
        assert draft.exists()


def test_the_way_in_which_smb_refuses_a_held_lock_means_busy(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.EACCES, "held")

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(Busy), Folder(tmp_path).taking():
        pass


def test_certificates_are_not_checked_strictly_although_python_does_so_by_default(monkeypatch):
    def create(create=ssl.create_default_context, **options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create)
    context = client_tls()
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)


def test_large_temporary_files_avoid_tmp_unless_the_operator_has_chosen_it(monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", "/tmp")
    monkeypatch.setenv("TMPDIR", "/tmp")
    assert scratch_root() == "/tmp"
    monkeypatch.delenv("TMPDIR")
    assert scratch_root() == "/var/tmp"


@asynchronous
async def test_an_image_is_read_only_until_its_current_version_has_been_stored(tmp_path, monkeypatch):
    async def download(_places, _name, version):
        if version not in ("", on_server):
            raise ImageRefused("another version")
        yield on_server.encode()

    client, place, results = MemoryClient(), FolderDestination(tmp_path), []
    listing = {"s1": [ImageInfo(name="debian", format="raw", file_bytes=2)]}
    monkeypatch.setattr(images, "image_servers", AsyncMock(return_value={"p": [ImageEndpoint("s1")]}))
    monkeypatch.setattr(images, "list_everywhere", AsyncMock(return_value=listing))
    monkeypatch.setattr(images, "download_image", download)
    for current, on_server in (("v1", "v1"), ("v1", "v1"), ("v2", "v1"), ("v2", "v2"), ("v2", "v2")):  # noqa: B007
        await client.put(f"{IMAGES}p/debian", msgspec.json.encode(CatalogEntry(version=current)))
        backup = await take_backup(
            client, place, images.ImageSource("p", None), machine="", key=None, trial=True, keep=1
        )
        async with open_chunks(place, backup, None, "images/p") as reader:
            results.append((backup.read_bytes, b"".join([piece async for piece in reader.read("debian")])))
    assert results == [(2, b"v1"), (0, b"v1"), (2, b"v1"), (2, b"v2"), (0, b"v2")]
