"""The Unix socket at which an RBD pool's server admits the guests of its host. Each message is one line of JSON.

QEMU does not tell its client address. So the server lists the image's watchers before and after QEMU opens it::

    > Admission      the agent is about to open a volume
    < Reply          the key and the options for QEMU
    > (empty line)   QEMU has opened the image
    < Reply          QEMU is registered and knows all snapshots, so its connection may be attached to a drive
"""

import asyncio
import contextlib
import functools
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client.leases import boottime_s
from plasmacloud.vmc.model.ceph_pools import Admission, Reply
from plasmacloud.vmc.storage.rbd.guest_users import read_key, user_name
from plasmacloud.vmc.storage.shared.ceph.client_ledger import note_client
from plasmacloud.vmc.storage.shared.ceph.disk_record import check_open, read_record, register_guest
from plasmacloud.vmc.storage.shared.ceph.librados import CLIENT_OPTIONS, Ceph
from plasmacloud.vmc.storage.shared.ceph.librbd import open_image
from plasmacloud.vmc.storage.shared.workers import in_thread

_ADMIT_WITHIN_S: Final = 20.0
"""An OSD forgets a silent watcher after 30 seconds. Another client could then be mistaken for QEMU."""
_GUEST_OPTIONS: Final = {"client_mount_timeout": "5", "rados_osd_op_timeout": "0"}
"""QEMU's main loop waits while it connects. A write must not time out, because it could still be executed later."""


async def serve_guests(ceph: Ceph, directory: Path, path: str) -> asyncio.Server:
    """Start to listen at ``path``. ``directory`` is the pool's."""
    return await asyncio.start_unix_server(functools.partial(_answer, ceph, directory), path)


async def _answer(ceph: Ceph, directory: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    def send(reply: Reply) -> None:
        writer.write(msgspec.json.encode(reply) + b"\n")

    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, msgspec.MsgspecError):
        try:
            async with asyncio.timeout(2 * _ADMIT_WITHIN_S):
                request = msgspec.json.decode(await reader.readline(), type=Admission)
                deadline_s = boottime_s() + _ADMIT_WITHIN_S
                before = await in_thread(_unregistered_watchers, ceph, request)
                key = await in_thread(
                    read_key, ceph, user_name(ceph.config.ceph_pool, ceph.config.name, request.disk, request.generation)
                )
                send(Reply(key=key, options={**ceph.config.client_options, **CLIENT_OPTIONS, **_GUEST_OPTIONS}))
                await reader.readexactly(1)
                clients = await in_thread(_unregistered_watchers, ceph, request, refresh=True) - before
                if len(clients) != 1 or boottime_s() > deadline_s:
                    raise PlasmaError(f"cannot identify QEMU among the {len(clients)} new clients of its RBD image")
                await in_thread(register_guest, ceph, request.disk, request.generation, clients)
                send(Reply())
                await in_thread(note_client, directory, clients.pop(), request.pid)
        except PlasmaError as error:
            send(Reply(problem=str(error)))


def _unregistered_watchers(ceph: Ceph, request: Admission, *, refresh: bool = False) -> set[str]:
    with open_image(ceph, request.image, request.namespace, read_only=True) as image:
        if refresh:
            image.refresh_clients()
        watchers = image.watchers()
    record = read_record(ceph, request.disk)
    check_open(record, request.disk, request.generation)
    return watchers.difference(record.guests, record.writers)
