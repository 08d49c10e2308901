"""Makes an uploaded file, or that of a single-use snapshot, a disk's volume or an image without copying it.

The volume is a hard link, so the upload stays complete until the disk's record lists the volume, and every interruption
is handled as for a copy. A guest writes only after that, when no disk needs this file of the upload any more. The
checksums are copied, so that such writes cannot pass as the upload's data. `StoredFiles` neither scrubs nor repairs a
file that is marked as taken, and no other volume links to it.
"""

import contextlib
import errno
import os
from pathlib import Path

from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path, crc_position
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.shared.chunks import REGION_BYTES
from plasmacloud.vmc.storage.shared.images.formats import SECTOR_BYTES

_NO_LINKS = (errno.EXDEV, errno.EPERM, errno.EOPNOTSUPP)


def is_taken(path: Path) -> bool:
    return path.with_suffix(".taken").is_symlink()


def link_upload(source: Path, target: Path, volume: str) -> bool:
    """Create ``target`` durably with its checksums, or return False if it must be copied. Raises ``OSError``."""
    status = source.stat()
    if status.st_size % SECTOR_BYTES or status.st_dev != target.parent.stat().st_dev or not crc_path(source).exists():
        return False
    original = CrcFile(crc_path(source), mode=os.O_RDONLY)
    if not original.header().file_bytes == os.fstat(original.fileno()).st_size == crc_position(status.st_size):
        return False  # The copy reports the damage.
    with contextlib.suppress(FileExistsError):
        source.with_suffix(".taken").symlink_to(volume)
    if os.readlink(source.with_suffix(".taken")) != volume:
        return False
    sync_directory(source.parent)
    (crcs := CrcFile(crc_path(target), create=True)).truncate(0)
    for offset in (region * REGION_BYTES for region in sorted(original.regions(status.st_size))):
        crcs.copy_in(offset, original.read(offset, min(REGION_BYTES, status.st_size - offset)))
    crcs.seal(status, original.header().damage, provenance=original.header().provenance)
    sync_directory(target.parent)
    try:
        os.link(data_path(source), target)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        return False
    return True
