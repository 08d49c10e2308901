"""Verifies a VM backup by booting it as a temporary VM that is connected to no network."""

import asyncio
import contextlib
import hashlib
import re
from typing import Final

from msgspec.structs import replace
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.services.vm_restore import isolated
from plasmacloud.backup.services.vm_secrets import open_vm_secrets
from plasmacloud.backup.services.vms import SavedVm, VmSource
from plasmacloud.backup.services.volume_upload import VolumeUpload
from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import BOOT_CHECK_PREFIX
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.console_location import locate_vm

_TAIL_BYTES: Final = 1 << 16
_AGAIN_S: Final = 0.3
_DELETE_S: Final = 60.0


class BootedVmSource(VmSource):
    """A `VmSource` whose test restore passes once the guest prints the regular expression ``expect`` on its console."""

    def __init__(self, name: str, tls: TlsFiles | None, expect: str, timeout_s: float) -> None:
        super().__init__(name, tls)
        self._expect, self._timeout_s = expect, timeout_s

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        saved = SavedVm.of(reader.manifest)
        seed = await open_vm_secrets(client, reader, lacking=lambda _: None) or saved.seed
        name = BOOT_CHECK_PREFIX + hashlib.sha256(self._name.encode()).hexdigest()[:10]
        name = qualify(name, project_of(self._name))  # Only the VM's own project may see a copy of its data.
        async with client.lock(f"{store_keys.BACKUP}locks/{name}", ttl_s=60, timeout=3600.0):
            await _remove(client, name)  # a crash may have left it
            spec = replace(isolated(saved.spec, name), image="")
            try:
                async with VolumeUpload(client, reader, self._tls).for_new_vm(spec) as (spec, record):
                    await vm_service.create(client, spec, seed, also=lambda _: record, exempt=True)
                async with asyncio.timeout(self._timeout_s):
                    await self._watch_console(client, name)
            except TimeoutError:
                what = f"the restored VM did not print {self._expect!r} within {self._timeout_s:.0f} s"
                raise StorageError(what) from None
            finally:
                await _remove(client, name)

    async def _watch_console(self, client: Client, name: str) -> None:
        pattern = re.compile(self._expect.encode())
        while True:
            place = await locate_vm(client, name)
            if place.over == "has failed":
                raise StorageError("the restored VM failed to start")
            if place.address:
                url, seen = place.url(f"/v1/vms/{name}/console?last={_TAIL_BYTES}"), b""
                with contextlib.suppress(ConnectionError, InvalidHandshake, ConnectionClosed):
                    async with connect(url, ssl=place.context(self._tls), proxy=None, close_timeout=0.5) as console:
                        while not pattern.search(seen):
                            seen = seen[-_TAIL_BYTES:] + await console.recv(decode=False)
                        return
            await asyncio.sleep(_AGAIN_S)


async def _remove(client: Client, name: str) -> None:
    async def is_gone() -> bool:
        return (await client.get(records.VMS + name)).first is None

    with contextlib.suppress(vm_service.NoSuchVm):
        await vm_service.delete(client, name, force=True, is_own=True)
    if not await wait_until(is_gone, _DELETE_S):
        raise PlasmaError(f"the temporary VM {name} was not deleted in time", hint=f"see `plasma vm show {name}`")
