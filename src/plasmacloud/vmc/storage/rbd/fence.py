"""Fences the clients of a disk with Ceph's blocklist.

RBD's exclusive lock is no fence, because any client may ask for it back. Deleting a Ceph user is none either, because
its tickets and sessions stay valid. An image's watchers omit a client that has been frozen for 30 seconds, or that has
not connected yet. So every client is registered before it may write:

1. A client's address enters the `DiskRecord` by compare-and-swap, and only while its generation is open or its server
   is the primary. QEMU gets a connection attached to a drive only after that.
2. The write that closes a generation, or replaces the primary, moves those addresses to ``revoked``. A client that was
   frozen at any point is therefore either listed there, or can never be registered.
3. An address leaves ``revoked`` once the monitors have committed its blocklist entry. No generation is opened, and no
   server writes, before the list is empty.
4. New clients connect after that. Their requests carry the epoch of the new OSD map, and an OSD serves such a request
   only once it has that map. So no old write can follow a new client's read or write of the same object.

A server that was itself frozen in a fence cannot hit a later client, since it acts only on revoked addresses.
"""

import asyncio
import errno
import time
from collections.abc import Collection
from datetime import datetime
from typing import Final

import msgspec

from plasmacloud.vmc.storage.rbd.disk_record import DiskRecord, RbdImage
from plasmacloud.vmc.storage.rbd.librados import PERMANENT_S, Ceph, CephError, client_address, ignoring, in_thread

_ATTEMPTS: Final = 3
_LOCK: Final = "rbd_lock"


def close_generation(record: DiskRecord) -> DiskRecord:
    """Return the record with the clients of the open generation revoked."""
    if not record.open_generation:
        return record
    revoked = (*record.revoked, *record.guests)
    return msgspec.structs.replace(
        record,
        open_generation=0,
        guests=(),
        revoked=revoked,
        fenced_generation=record.open_generation,
        fenced=record.guests,
        fenced_ns=time.time_ns(),
    )


def replace_primary(record: DiskRecord, primary: str) -> DiskRecord:
    """Return the record with the clients of the previous primary revoked. The guest is not affected."""
    return msgspec.structs.replace(record, primary=primary, writers=(), revoked=(*record.revoked, *record.writers))


def replace_guests(record: DiskRecord, blocklisted: Collection[str]) -> DiskRecord:
    """Revoke the open generation's clients that are blocklisted already, and have its host connect again.

    RBD blocklists a frozen guest when another client, such as a snapshot, needs its lock.
    """
    lost = tuple(address for address in record.guests if address in blocklisted)
    if not lost:
        return record
    guests = tuple(address for address in record.guests if address not in lost)
    return msgspec.structs.replace(record, guests=guests, revoked=(*record.revoked, *lost), opened_ns=time.time_ns())


async def fence_revoked(ceph: Ceph, record: DiskRecord) -> None:
    """Blocklist the revoked clients, and release their locks. Raises `CephError`.

    The monitors commit about once a second, so the commands are sent together.
    """
    await asyncio.gather(*(in_thread(_blocklist_permanently, ceph, address) for address in record.revoked))
    await in_thread(ceph.wait_for_latest_map)
    await asyncio.gather(*(in_thread(_break_locks, ceph, image, record.revoked) for image in record.volumes.values()))


def blocklist(ceph: Ceph, address: str, expire_s: float = PERMANENT_S) -> None:
    """Add a client to the blocklist. An existing entry keeps its expiry."""
    if address.endswith("/0"):
        raise CephError(errno.EINVAL, f"blocklist {address}", "that would affect every client on its machine")
    ceph.command("osd blocklist", blocklistop="add", addr=address, expire=float(expire_s))


def remove_from_blocklist(ceph: Ceph, address: str) -> None:
    ceph.command("osd blocklist", blocklistop="rm", addr=address)


def read_blocklist(ceph: Ceph) -> dict[str, float]:
    """Return the blocklisted addresses, each with the seconds until its entry expires."""
    listing = ceph.command("osd blocklist ls") or []
    entries = listing["blocklist"] if isinstance(listing, dict) else listing
    return {client_address(it["addr"]): datetime.fromisoformat(it["until"]).timestamp() - time.time() for it in entries}


def _blocklist_permanently(ceph: Ceph, address: str) -> None:
    """Blocklist a client. A brief entry, such as the `rbd` tool adds to break a lock, can only be replaced."""
    for _ in range(_ATTEMPTS):
        blocklist(ceph, address)
        if read_blocklist(ceph).get(address, 0.0) > PERMANENT_S / 10:
            return
        remove_from_blocklist(ceph, address)
    raise CephError(errno.EINVAL, f"blocklist {address}", "Ceph does not keep the entry for long enough")


def _break_locks(ceph: Ceph, image: RbdImage, addresses: Collection[str]) -> None:
    with ignoring(errno.ENOENT):
        for locker in ceph.lockers(image.namespace, image.header, _LOCK):
            if locker.address in addresses:
                ceph.break_lock(image.namespace, image.header, _LOCK, locker)
