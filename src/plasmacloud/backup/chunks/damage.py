"""The record of a source's damaged chunks, from which the state of every backup that uses them is derived.

Each finding is a file of its own in ``damage/``, so that a reader can add one without holding the destination's lock.
A finding is kept where its chunk is stored, so all VMs that share the chunk see the damage and its repair.
"""

import contextlib
import secrets
from collections.abc import Iterable, Set

import msgspec

from plasmacloud.backup.chunks import loans, references
from plasmacloud.backup.chunks.blobs import Blobs
from plasmacloud.backup.chunks.names import borrowed_name, folder_of, lender_of, own_name
from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import PlasmaError


async def read_damage(blobs: Blobs) -> set[str]:
    """Return the names of the chunks that are known to be missing or corrupt."""
    return set().union(*(await _findings(blobs)).values())


async def record_damage(blobs: Blobs, *, damaged: Set[str] = frozenset(), cleared: Set[str] = frozenset()) -> None:
    """Add the ``damaged`` chunks to the record, and remove those that were read back intact or were pruned."""
    findings = await _findings(blobs) if damaged or cleared else {}
    new = set(damaged).difference(*findings.values())
    for lender in sorted(set(map(lender_of, new))):
        found = sorted(own_name(each) for each in new if lender_of(each) == lender)
        await blobs.write(f"{folder_of(lender)}damage/{secrets.token_hex(8)}", msgspec.json.encode(found))
    for name, chunks in findings.items():
        if (left := {each for each in chunks if each not in cleared}) != chunks:
            await blobs.write(name, msgspec.json.encode(sorted(map(own_name, left))))
            if not left:
                with contextlib.suppress(PlasmaError):  # An empty finding is harmless.
                    await blobs.delete(name)


async def with_damage(blobs: Blobs, backups: Iterable[Backup]) -> list[Backup]:
    """Return the backups with their current `Backup.damaged_chunks`."""
    damaged, result = await read_damage(blobs), []
    lists = await references.read_lists(blobs) if damaged else {}
    for backup in backups:
        count = 0
        if damaged and backup.layout:
            used = lists.get(backup.name)
            count = len(damaged if used is None else used & damaged)
        result.append(msgspec.structs.replace(backup, damaged_chunks=count))
    return result


async def _findings(blobs: Blobs) -> dict[str, set[str]]:
    findings = {}
    for lender in ("", *await loans.lenders(blobs)):
        folder = f"{folder_of(lender)}damage"
        for name in (f"{folder}/{each}" for each in await blobs.names(folder)):
            with contextlib.suppress(msgspec.MsgspecError):  # The file is being written, or has just been deleted.
                chunks = msgspec.json.decode(await blobs.read(name) or b"", type=set[str])
                findings[name] = {borrowed_name(each, lender) for each in chunks} if lender else chunks
    return findings
