"""Loans, which keep a VM from deleting the chunks that the backups of other VMs use.

::

    LENDER/loans/BORROWER.ID      a list of the lender's chunks; it never changes
    LENDER/returned/BORROWER.ID   a loan that has ended, whose chunks the lender deletes unless they are still used
    BORROWER/borrowed/LENDER      an empty file that leads to the borrower's loans

Each VM changes only its own loans, under its own lock, and only the lender deletes its chunks. No lock covers both. A
borrower writes its loan, and then checks that the backup from which it takes the chunks still exists. A lender deletes
a backup's metadata, and then reads the loans. So either the lender sees the loan, or the borrower does not use it.

The chunks of that backup may themselves be borrowed. Their loan then lasts at least until the new one is written, and
a loan is replaced by writing its successor first. So every complete listing of ``loans/`` covers all chunks in use.
"""

import contextlib
import secrets
from collections.abc import Iterable
from typing import Final

from plasmacloud.backup.chunks.blobs import Blobs, DeleteRefused
from plasmacloud.backup.chunks.chunk_set import ChunkSet, pack_list, unpack_list
from plasmacloud.backup.chunks.names import by_lender, folder_of
from plasmacloud.base.errors import StorageError

BORROWED: Final = "borrowed"
RETURNED: Final = "returned"
_LOANS: Final = "loans"
_LISTINGS: Final = 10


class LoansUnknown(StorageError):
    """It is not known which chunks are lent, so none may be deleted."""


async def lenders(blobs: Blobs) -> list[str]:
    """Return the VMs from which this one may have borrowed."""
    return [name for name in await blobs.names(BORROWED) if "." not in name]


async def borrowers(blobs: Blobs, lender: str) -> list[str]:
    """Return the VMs that have borrowed from ``lender``, in alphabetical order."""
    return sorted({name.partition(".")[0] for name in await _names(blobs, folder_of(lender) + _LOANS)})


async def borrow(blobs: Blobs, chunks: ChunkSet) -> None:
    """Make sure that durable loans cover the borrowed ones among these chunks, until the next `settle`."""
    for lender, wanted in by_lender(chunks).items():
        if wanted - _union((await _own_loans(blobs, lender)).values()):
            await _write_loan(blobs, lender, wanted)
        await blobs.sync(folder_of(lender) + _LOANS)


async def settle(blobs: Blobs, used: ChunkSet) -> list[str]:
    """Reduce the loans to what all backups of this VM use, and return the lenders that have got chunks back."""
    wanted, repaid = by_lender(used), []
    with contextlib.suppress(DeleteRefused):  # An append-only destination is pruned with other credentials.
        for lender in sorted({*await lenders(blobs), *wanted}):
            ended, folder = await _own_loans(blobs, lender), folder_of(lender)
            exact = [name for name, chunks in ended.items() if chunks and _is_equal(chunks, wanted.get(lender))]
            if exact:
                del ended[exact[0]]
            elif lender in wanted:
                await _write_loan(blobs, lender, wanted[lender])
            if exact and ended:
                await blobs.sync(folder + _LOANS)
            for name, chunks in ended.items():
                await blobs.write(f"{folder}{RETURNED}/{name}", pack_list((chunks or ChunkSet()).encode()))
                await blobs.delete(f"{folder}{_LOANS}/{name}")
            if lender not in wanted:
                await blobs.delete(f"{BORROWED}/{lender}")
            repaid += [lender] if ended else []
    return repaid


async def read_lent(blobs: Blobs) -> ChunkSet:
    """Return this VM's chunks that other VMs use. Raises `LoansUnknown`."""
    names = await _names(blobs, _LOANS)
    for _ in range(_LISTINGS):
        loans = await blobs.read_all(_LOANS, _is_loan) if names else {}
        listed, names = names, await _names(blobs, _LOANS)
        if listed == names == sorted(loans):  # A listing may miss a loan that is being replaced.
            lists = {name: unpack_list(data) for name, data in loans.items()}
            for name in (name for name, chunks in lists.items() if chunks is None):
                hint = f"the next backup of {name.partition('.')[0]} or `plasma backup prune` replaces that file"
                raise LoansUnknown(f"no chunks were deleted, because {_LOANS}/{name} is corrupt", hint=hint)
            return _union(lists.values())
    raise LoansUnknown("no chunks were deleted, because other VMs keep borrowing them", hint="try again")


async def read_returned(blobs: Blobs) -> tuple[list[str], ChunkSet]:
    """Return the files of the loans that have ended, and their chunks."""
    names = set(await _names(blobs, RETURNED))
    files = [f"{RETURNED}/{name}" for name in sorted(names.difference(await _names(blobs, _LOANS) if names else ()))]
    return files, _union([unpack_list(await blobs.read(file)) for file in files])


async def _own_loans(blobs: Blobs, lender: str) -> dict[str, ChunkSet | None]:
    folder = folder_of(lender) + _LOANS
    names = [name for name in await _names(blobs, folder) if name.partition(".")[0] == blobs.name]
    return {name: unpack_list(await blobs.read(f"{folder}/{name}")) for name in names}


async def _write_loan(blobs: Blobs, lender: str, chunks: ChunkSet) -> None:
    await blobs.write(f"{BORROWED}/{lender}", b"")
    await blobs.write(f"{folder_of(lender)}{_LOANS}/{blobs.name}.{secrets.token_hex(8)}", pack_list(chunks.encode()))


async def _names(blobs: Blobs, folder: str) -> list[str]:
    return sorted(filter(_is_loan, await blobs.names(folder)))


def _is_loan(name: str) -> bool:
    """Return whether a file is a loan, and not the draft of one."""
    return name.count(".") == 1 and len(name.partition(".")[2]) == 16


def _is_equal(one: ChunkSet, other: ChunkSet | None) -> bool:
    return other is not None and one.encode() == other.encode()


def _union(lists: Iterable[ChunkSet | None]) -> ChunkSet:
    union = ChunkSet()
    for each in lists:
        union = union | (each or ())
    return union
