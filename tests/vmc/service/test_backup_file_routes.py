"""The routes for the files in a backup, with a scripted file system in place of the appliance."""

import contextlib
import errno
import io
import stat
import tarfile

import httpx
import pytest
from team_cloud import add_people

from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.files import browser, protocol
from plasmacloud.backup.holds import read_holds
from plasmacloud.base.address import Address
from plasmacloud.base.errors import StorageError
from plasmacloud.common.http_api.access import Access
from plasmacloud.identity.verifier import open_verifier
from plasmacloud.operations.api.app import make_app
from plasmacloud.operations.api.backup_file_routes import _started
from plasmacloud.operations.api.backup_routes import BackupTarget
from plasmacloud.vmc.api.waits import Waits
from support.memory_store import MemoryClient, asynchronous
from support.permissions import denied

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

FILES = "/v1/vms/web@shop/backups/latest/files"
TREE = {b"etc": {b"<b>.html": b"<script>"}, b"broken": b"unreadable"}


class Source:
    kind, below = "vm", "vms/web@shop"

    async def save_chunks(self, client, writer):
        return await writer.finish(Manifest(source=self.below), {"": StoredFile(1, await writer.add(0, b"x"))})

    async def try_use(self, client, reader):
        pass


class ScriptedAppliance:
    has_failed, volumes = False, (protocol.Volume(name=b"data", device=b"sda", size_bytes=1, content="ext4"),)

    def __init__(self, client):
        self.client, self.boots = client, 0

    @contextlib.asynccontextmanager
    async def run(self, _disks):
        self.boots += 1
        yield self

    async def call(self, request, _kind):
        assert await read_holds(self.client), "the backup is read without a hold"
        node = TREE
        for name in (request.path if isinstance(request, protocol.Read) else request.directory).split(b"/")[2:]:
            node = node[name]
        match request:
            case protocol.ListNames():
                return b"\0".join([*node, b"..", b"a/b"])
            case protocol.Describe():
                kinds = {dict: stat.S_IFDIR, bytes: stat.S_IFREG}
                found = map(node.get, request.names)
                return [it and protocol.Status(kinds[type(it)] | 0o600, 0, 0, len(it), 0) for it in found]
            case protocol.Read() if node == b"unreadable":
                raise OSError(errno.EIO, "pread failed")
        return node


@asynchronous
async def test_files_need_the_permission_of_a_disk_download_and_are_held_while_they_are_read(tmp_path, monkeypatch):
    client, place = MemoryClient(), FolderDestination(tmp_path / Source.below)
    tokens = await add_people(client)
    await take_backup(client, place, Source(), machine="n1", key=None, trial=True, keep=1)
    monkeypatch.setattr(browser, "running_appliance", (appliance := ScriptedAppliance(client)).run)
    async with open_verifier(client) as verifier:
        target = BackupTarget(str(tmp_path), unencrypted=True)
        app = make_app(client, Waits(), Access(Address("127.0.0.1", 7380)), verifier, backups=target)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:7380") as http:

            async def get(path, user="ann"):
                return await http.get(path, headers={"authorization": f"Bearer {tokens[user]}"})

            entries = (await get(f"{FILES}?path=/data")).json()["entries"]
            assert [(it["name"], it["kind"]) for it in entries] == [("broken", "file"), ("etc", "directory")]
            download = await get(f"{FILES}/content?path=/data/etc/<b>.html")
            assert (download.content, download.headers["content-type"]) == (b"<script>", "application/octet-stream")
            assert download.headers["content-disposition"] == "attachment; filename*=UTF-8''%3Cb%3E.html"
            with tarfile.open(fileobj=io.BytesIO((await get(f"{FILES}/content?path=/data/etc")).content)) as archive:
                assert archive.getnames() == ["etc", "etc/<b>.html"]
            refused = {"/data/broken": 409, "/data/absent": 404, "/other": 404, "/data/..": 400, "/": 400}
            assert {path: (await get(f"{FILES}/content?path={path}")).status_code for path in refused} == refused
            for route in (FILES, f"{FILES}/content?path=/data/etc"):
                assert (await get(route, "bob")).status_code == 403
                assert (await get(route.replace("@shop", "@zebra"), "bob")).status_code == 404
                with denied("vm.export web@shop"):
                    assert (await get(route)).status_code == 403
    assert (appliance.boots, await read_holds(client)) == (1, {})


@asynchronous
async def test_a_download_that_fails_after_its_start_sends_all_its_parts_and_then_aborts():
    async def parts():
        yield b"data"
        yield b"mark of the failure"
        raise StorageError("damaged")

    download = await _started(parts())
    assert [await anext(download), await anext(download)] == [b"data", b"mark of the failure"]
    with pytest.raises(StorageError, match="damaged"):
        await anext(download)
