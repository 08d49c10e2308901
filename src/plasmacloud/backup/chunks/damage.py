"""The record of a source's damaged chunks, from which the state of every backup that uses them is derived.

Each finding is a file of its own in ``damage/``, so that a reader can add one without holding the destination's lock.
A finding is kept where its chunk is stored, so all VMs that share the chunk see the damage and its repair.

A read error is no damage, because it may be the fault of one machine's mount. It may also be a bad sector, so such a
chunk is recorded as *unreadable*. That counts against no backup, but the next backup does not rely on the chunk.
"""

import contextlib
import secrets
from collections.abc import Iterable, Set
from typing import NamedTuple

import msgspec

from plasmacloud.backup.chunks import loans, references
from plasmacloud.backup.chunks.blobs import Blobs, is_read_error
from plasmacloud.backup.chunks.names import borrowed_name, folder_of, lender_of, own_name
from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import PlasmaError, StorageError


class _Unreadable(msgspec.Struct):
    """The file of a finding about read errors. One about damage is a plain list, and earlier releases skip others."""

    unreadable: list[str]


class _Finding(NamedTuple):
    chunks: set[str]
    is_damage: bool

    def encode(self) -> bytes:
        names = sorted(map(own_name, self.chunks))
        return msgspec.json.encode(names if self.is_damage else _Unreadable(names))


async def read_damage(blobs: Blobs) -> set[str]:
    """Return the names of the chunks that are known to be missing or corrupt."""
    return _chunks_in((await _findings(blobs)).values(), is_damage=True)


async def read_doubts(blobs: Blobs) -> set[str]:
    """Return the names of the chunks that are damaged, or that some machine could not read."""
    return set().union(*(each.chunks for each in (await _findings(blobs)).values()))


async def find_unusable(blobs: Blobs) -> set[str]:
    """Return the damaged chunks, and the unreadable ones that this machine cannot read now either."""
    findings, unreadable = (await _findings(blobs)).values(), set()
    damaged = _chunks_in(findings, is_damage=True)
    for name in sorted(suspects := _chunks_in(findings, is_damage=False) - damaged):
        try:
            if await blobs.read(f"chunks/{name}") is None:
                unreadable.add(name)
        except StorageError as error:
            if not is_read_error(error):
                raise
            unreadable.add(name)
    await record_damage(blobs, cleared=suspects - unreadable)
    return damaged | unreadable


async def record_damage(
    blobs: Blobs,
    *,
    damaged: Set[str] = frozenset(),
    unreadable: Set[str] = frozenset(),
    cleared: Set[str] = frozenset(),
) -> None:
    """Add the ``damaged`` chunks to the record, and remove those that were read back intact or were pruned.

    As in a `ChunkReader`, the damaged chunks that are also ``unreadable`` have only had a read error.
    """
    findings = await _findings(blobs) if damaged or cleared else {}
    for is_damage in (True, False):
        new = {each for each in damaged if (each in unreadable) != is_damage}
        new -= _chunks_in(findings.values(), is_damage=is_damage)
        for lender in sorted(set(map(lender_of, new))):
            finding = _Finding({each for each in new if lender_of(each) == lender}, is_damage)
            await blobs.write(f"{folder_of(lender)}damage/{secrets.token_hex(8)}", finding.encode())
    for name, finding in findings.items():
        if (left := {each for each in finding.chunks if each not in cleared}) != finding.chunks:
            await blobs.write(name, finding._replace(chunks=left).encode())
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


def _chunks_in(findings: Iterable[_Finding], *, is_damage: bool) -> set[str]:
    return set().union(*(each.chunks for each in findings if each.is_damage == is_damage))


async def _findings(blobs: Blobs) -> dict[str, _Finding]:
    findings = {}
    for lender in ("", *await loans.lenders(blobs)):
        folder = f"{folder_of(lender)}damage"
        for name in (f"{folder}/{each}" for each in await blobs.names(folder)):
            with contextlib.suppress(msgspec.MsgspecError):  # The file is being written, or has just been deleted.
                stored = msgspec.json.decode(await blobs.read(name) or b"", type=list[str] | _Unreadable)
                names = stored if isinstance(stored, list) else stored.unreadable
                chunks = {borrowed_name(each, lender) if lender else each for each in names}
                findings[name] = _Finding(chunks, isinstance(stored, list))
    return findings
