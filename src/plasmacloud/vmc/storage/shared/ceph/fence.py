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

A server that was itself frozen in a fence does no harm when it continues, since it only blocklists revoked addresses.

Blocklisting only the lock's owner would miss a guest that was frozen before its first write, and so never had the lock.
"""

import asyncio
import errno
import time
from collections.abc import Collection, Set
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord, RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import PERMANENT_S, Ceph, CephError, client_address, ignoring
from plasmacloud.vmc.storage.shared.ceph.librbd import Image
from plasmacloud.vmc.storage.shared.workers import in_thread

_LOCK: Final = "rbd_lock"
_AUTOMATIC: Final = b"auto "
"""The cookie of a lock that librbd has taken begins like this, unlike that of an operator's `rbd lock add`."""


def close_generation(record: DiskRecord) -> DiskRecord:
    """Return the record with the clients of the open generation revoked."""
    if not record.open_generation:
        return record
    revoked = (*record.revoked, *record.guests)
    return replace(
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
    return replace(record, primary=primary, writers=(), revoked=(*record.revoked, *record.writers))


def reconnect_guests(record: DiskRecord, blocklisted: Set[str]) -> DiskRecord:
    """Have the open generation's host connect again if one of its clients has been blocklisted.

    RBD may blocklist a frozen guest when another client, such as a snapshot, needs its lock.
    """
    return record if blocklisted.isdisjoint(record.guests) else replace(record, opened_ns=time.time_ns())


async def fence_revoked(ceph: Ceph, record: DiskRecord) -> None:
    """Blocklist the revoked clients, and release their locks. Raises `CephError`.

    The monitors commit about once a second, so the commands are sent together.
    """
    missing = set(record.revoked).difference(await in_thread(read_blocklist, ceph))
    await asyncio.gather(*(in_thread(blocklist, ceph, address) for address in missing))
    entries = await in_thread(read_blocklist, ceph)
    for address in record.revoked:
        # Ceph cannot extend an entry. A server must not remove it, because a late removal could undo a later fence.
        if entries.get(address, 0.0) < PERMANENT_S / 10:
            problem = "its blocklist entry expires too soon; wait for that, or run"
            raise CephError(errno.EEXIST, "fence an old client", f"{problem} `ceph osd blocklist rm {address}`")
    await in_thread(ceph.wait_for_latest_map)
    await asyncio.gather(*(in_thread(_break_locks, ceph, image, record.revoked) for image in record.volumes.values()))


def break_abandoned_lock(ceph: Ceph, image: Image) -> None:
    """Blocklist a client that holds an image's lock but no longer watches it, and release the lock. Raises `CephError`.

    librbd should do this itself, but in Ceph 16 its request is invalid if ``rbd_blocklist_expire_seconds`` is set.
    """
    entry = image.describe()
    for locker in ceph.lockers(entry.namespace, entry.header, _LOCK):
        if not locker.cookie.startswith(_AUTOMATIC) or locker.address in {ceph.address, *image.watchers()}:
            continue
        if locker in ceph.lockers(entry.namespace, entry.header, _LOCK):  # Otherwise it has just closed the image.
            blocklist(ceph, locker.address)
            ceph.wait_for_latest_map()
            _break_locks(ceph, entry, [locker.address])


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


def _break_locks(ceph: Ceph, image: RbdImage, addresses: Collection[str]) -> None:
    with ignoring(errno.ENOENT):
        for locker in ceph.lockers(image.namespace, image.header, _LOCK):
            if locker.address in addresses:
                ceph.break_lock(image.namespace, image.header, _LOCK, locker)
