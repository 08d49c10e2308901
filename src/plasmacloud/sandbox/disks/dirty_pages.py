"""Detection of the pages of a file that were rewritten, even with identical bytes.

Each page gets its own mapping, and ``/proc/self/smaps`` reports whether that mapping is dirty.
"""

import mmap
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

_MOST_PAGES: Final = 4096
"""A process is limited to 65 530 mappings by default."""
_MAPPING: Final = re.compile(
    rb"^\S+ r--s (\w+) \S+ (\d+) .*?^Shared_Dirty: +(\d+).*?^Private_Dirty: +(\d+)", re.MULTILINE | re.DOTALL
)


def watch(fd: int, pages: Collection[int]) -> set[int]:
    """Clean the pages at these offsets, and return those that became clean (none on an in-memory file system)."""
    os.fsync(fd)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # Reload single pages: a large folio is dirtied as a whole.
    watched = set(sorted(pages)[:_MOST_PAGES])
    return watched - dirty(fd, watched)


def dirty(fd: int, pages: Collection[int]) -> set[int]:
    """Return the given pages that the next sync would write. This process must not have the file mapped."""
    status = os.fstat(fd)
    starts = {at - at % mmap.PAGESIZE for at in pages if at < status.st_size}
    if not starts:
        return set()
    with mmap.mmap(fd, max(starts) + 1, prot=mmap.PROT_READ) as mapped:
        for at in starts:
            mapped.madvise(mmap.MADV_RANDOM, at, 1)
            mapped.madvise(mmap.MADV_DONTFORK if at // mmap.PAGESIZE % 2 else mmap.MADV_DONTDUMP, at, 1)
            mapped.seek(at)
            mapped.read_byte()
        found = {
            int(offset, 16)
            for offset, inode, shared, private in _MAPPING.findall(Path("/proc/self/smaps").read_bytes())
            if int(inode) == status.st_ino and int(shared) + int(private)
        }
    return {at for at in pages if at - at % mmap.PAGESIZE in found}
