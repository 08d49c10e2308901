"""Imports, replaces and deletes an image, and checks that the last confirmed command decides what the servers have."""

import asyncio
import hashlib
import json
import random
from collections.abc import AsyncIterator
from typing import NamedTuple

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import ClientError
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.oracle import labelled
from plasmacloud.sim.cloud.storage import DATA_DIR, StorageServer
from plasmacloud.sim.cloud.storage_steps import hang_in_sync
from plasmacloud.sim.kernel.drive import Inode
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.service.images import delete_everywhere, image_servers, import_everywhere
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImportImage

_POOL, _NAME = "default", "extra"
_KEY = f"{IMAGES}{_POOL}/{_NAME}"
_COMMAND_S = 20.0
_ANSWER_S = 2.0
"""A deletion succeeds if any server confirms it. If it takes longer than this, another may still carry it out later."""


class _Confirmed(NamedTuple):
    data: bytes  # empty after a deletion
    recipients: list[StorageServer]


class Images:
    """The commands for one image, of which one runs at a time. A command that has failed may take effect later."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud, self._turn = cloud, asyncio.Lock()
        self._confirmed: _Confirmed | None = None
        self._has_open_command = False
        self._entry = b""  # of the catalog, at the time of the confirmation

    async def change(self, rng: random.Random) -> str:
        """Begin a few commands, during each of which one server has a slow sync.

        Some commands miss a server, as they do if it registers just after they have listed the pool. The slow sync is
        then on that server, so that the next command meets it while it catches up.
        """

        async def run() -> None:
            async with self._turn:
                for data in versions:
                    slow, is_missed = rng.choice(self._cloud.servers), rng.random() < 0.5
                    hang = asyncio.create_task(hang_in_sync([slow.machine], rng.randint(1, 4), rng.uniform(0, 1)))
                    await self._command(data, rng, missed=slow.name * is_missed)
                    self.check_recipients()
                    await asyncio.sleep(rng.random() * rng.choice((0.05, 0.05, 0.5) if is_missed else (0.05, 3.0, 3.0)))
                    self.check_recipients()
                    hang.cancel()

        sizes = rng.choices((0, 16 << 10, 128 << 10, 256 << 10), k=rng.randint(2, 8))
        versions = [labelled(f"image {rng.getrandbits(32)}", 0, size_bytes) for size_bytes in sizes]
        self._cloud.in_background(run())
        return ", ".join("import" if data else "delete" for data in versions)

    async def _command(self, data: bytes, rng: random.Random, *, missed: str) -> None:
        cloud, began_s = self._cloud, self._cloud.kernel.world.now_s
        self._confirmed = None
        try:
            async with asyncio.timeout(_COMMAND_S), cloud.connect() as client:
                places = (await image_servers(client, _POOL, None))[_POOL]
                places = rng.sample(places, len(places))
                places = [place for place in places if place.server != missed] or places
                await (_import(places, data) if data else delete_everywhere(places, _NAME))
        except (PlasmaError, ClientError, TimeoutError) as error:
            cloud.kernel.trace.note("operator", f"the command has failed: {error}")
            self._has_open_command |= "there is no image" not in str(error)
            return
        cloud.note("image-imported" if data else "image-deleted")
        self._has_open_command |= not data and cloud.kernel.world.now_s > began_s + _ANSWER_S
        self._entry, names = self._read_entry(), {place.server for place in places}
        version = json.loads(self._entry or "{}").get("version", "")
        if self._is_certain or version == (hashlib.sha256(data).hexdigest() if data else ""):
            self._confirmed = _Confirmed(data, [server for server in cloud.servers if server.name in names])

    def _read_entry(self) -> bytes:
        return self._cloud.store.records(_KEY).get(_KEY, b"")

    @property
    def _is_certain(self) -> bool:
        return not (self._has_open_command or self._cloud.has_old_records)

    def _still_counts(self) -> bool:
        """Return whether no late command and no older store has superseded the confirmed command."""
        if not self._is_certain and self._read_entry() != self._entry:
            self._confirmed = None
        return self._confirmed is not None

    def check_recipients(self) -> None:
        """Check that the servers which have confirmed an import still have that version. It may be the only copy."""
        data, recipients = self._confirmed or (b"", [])
        for server in recipients if data else ():
            if not any(it.durable.read(0, 32) == data[:32] for it in _files(server)) and self._still_counts():
                raise Violation("image-kept", f"{server.name} has lost the image whose import it has confirmed")

    def differing_server(self) -> str:
        """Describe a server that has not followed the confirmed command, if there is one."""
        if self._turn.locked():
            return "a command for an image is still running"
        if self._confirmed is None or not self._still_counts():
            return ""
        wanted = [self._confirmed.data] if self._confirmed.data else []
        for server in self._cloud.servers:
            if [it.durable.read(0, it.durable.size_bytes) for it in _files(server)] != wanted:
                return f"{server.name} has not followed the {'import' if wanted else 'deletion'} of an image"
        return ""


async def _import(places: list[ImageEndpoint], data: bytes) -> None:
    async def parts() -> AsyncIterator[bytes]:
        yield data

    request = ImportImage(name=_NAME, size_bytes=len(data), replace=True, must_boot=False, raw=True)
    await import_everywhere(places, request, parts(), lambda _: None)


def _files(server: StorageServer) -> list[Inode]:
    """Return the file of each version that a server has stored."""
    store = server.machine.drive.find(f"{DATA_DIR}/images/.stored")
    folders = [folder for name, folder in store.entries.items() if name.startswith(_NAME)] if store else []
    return [file for folder in folders for name, file in folder.entries.items() if not name.endswith(".crc")]
