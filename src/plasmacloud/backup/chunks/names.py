"""The names of chunks that a VM has borrowed from another one. No I/O.

The chunk ``BACKUP/NUMBER`` of the VM ``LENDER`` is called ``BACKUP_LENDER/NUMBER`` in the backups of other VMs. No VM's
name has an underscore, so one also stands for the ``@`` before a project.
"""

import re
from typing import Final

from plasmacloud.backup.chunks.chunk_set import ChunkSet

BESIDE: Final = "../"
"""The beginning of a file name that leads to the folder of another VM."""
_BORROWED: Final = re.compile(r"(vm-\d{8}T\d{6}Z)_([a-z0-9_-]+)(/\d+)?")


def borrowed_name(name: str, lender: str) -> str:
    """Return what other VMs call a chunk, or a folder of chunks, that ``lender`` uses."""
    backup, slash, number = name.partition("/")
    return name if lender_of(name) else f"{backup}_{lender.replace('@', '_')}{slash}{number}"


def lender_of(name: str) -> str:
    """Return the VM that stores a borrowed chunk or folder of chunks, or an empty string for any other name."""
    return match[2].replace("_", "@") if (match := _BORROWED.fullmatch(name)) else ""


def own_name(name: str) -> str:
    """Return what the VM that stores a chunk, or a folder of chunks, calls it."""
    return match[1] + (match[3] or "") if (match := _BORROWED.fullmatch(name)) else name


def folder_of(lender: str) -> str:
    """Return the prefix of a lender's files, which is empty if there is no lender."""
    return lender and f"{BESIDE}{lender}/"


def locate(file: str) -> str:
    """Return where a file is stored. This differs from its name only for borrowed chunks."""
    folder, _, chunk = file.partition("/")
    lender = lender_of(chunk) if folder == "chunks" else ""
    return f"{folder_of(lender)}chunks/{own_name(chunk)}" if lender else file


def as_borrowed(chunks: ChunkSet, lender: str) -> ChunkSet:
    """Return what other VMs call the chunks that ``lender`` uses."""
    return chunks.renamed(lambda folder: borrowed_name(folder, lender))


def by_lender(chunks: ChunkSet) -> dict[str, ChunkSet]:
    """Return the borrowed ones among some chunks by lender, under the names that they have there."""
    folders: dict[str, set[str]] = {}
    for folder in sorted(filter(lender_of, chunks.backups)):
        folders.setdefault(lender_of(folder), set()).add(folder)
    return {lender: chunks.stored_by(each).renamed(own_name) for lender, each in folders.items()}
