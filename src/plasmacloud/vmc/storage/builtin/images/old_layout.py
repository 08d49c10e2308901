"""Converts the images of releases up to 0.6.0.

Those releases keep each image directly in ``images``, its version in ``image-versions.json``, and its checksums in
``image-checksums``. Both layouts share their files through hard links, so the conversion needs neither time nor space.
Functions block, can be repeated after an interruption, and raise ``OSError``.
"""

import contextlib
import os
import shutil
from pathlib import Path

import msgspec

from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory
from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.old_checksums import OldChecksums, old_checksum_path
from plasmacloud.vmc.storage.builtin.integrity.stored_file import acceptance_path
from plasmacloud.vmc.storage.shared.chunks import region_chunks
from plasmacloud.vmc.storage.shared.images.formats import image_of_file
from plasmacloud.vmc.storage.shared.images.image_files import STORED, inbox_files, new_image, stored_images
from plasmacloud.vmc.storage.shared.images.volume_io import sync_path


class _Record(msgspec.Struct, frozen=True):
    version: str
    agreed: str = ""  # the last version that both this server and the catalog had
    size_bytes: int = 0
    mtime_ns: int = 0


def _read_records(images: Path) -> dict[str, _Record]:
    with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):
        return msgspec.json.decode((images.parent / "image-versions.json").read_bytes(), type=dict[str, _Record])
    return {}


def is_link(file: Path, stored: Path) -> bool:
    """Return whether a file in ``images`` is only the old name of a stored image."""
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(file.lstat(), stored.stat())
    return False


def convert(images: Path) -> None:
    """Store each image that the catalog has known. Any other file stays in the inbox."""
    records, stored = _read_records(images), {(it.name, it.version) for it in stored_images(images)}
    for file in inbox_files(images) if records else ():
        record, status = records.get(name := image_of_file(file.name)), file.lstat()
        if record is None or record.agreed != record.version or (name, record.version) in stored:
            continue
        image = new_image(images, file.name, record.size_bytes, record.version)
        is_unchanged = status.st_mtime_ns == record.mtime_ns
        if image and not file.is_symlink() and (is_unchanged or status.st_size == record.size_bytes):
            shutil.rmtree(draft := images / STORED / ".converted", ignore_errors=True)
            create_directory_durably(draft)
            os.link(file, draft / file.name)
            _take_checksums(file, draft / file.name, status, is_unchanged=is_unchanged)
            sync_directory(draft)
            sync_directory(draft.rename(image.path.parent).parent)
            stored.add((name, record.version))


def _take_checksums(file: Path, target: Path, status: os.stat_result, *, is_unchanged: bool) -> None:
    """Take the checksums that describe a file. Without any, it is accepted unless it has lost them."""
    old, identity = file.parents[1] / "image-checksums" / f"{file.name}.crc", f"{status.st_ino} {status.st_mtime_ns}"
    sums = OldChecksums(old.with_suffix(".sums"), identity.encode())
    if old.exists() and CrcFile(old, mode=os.O_RDONLY).header().closed_ns == status.st_mtime_ns:
        _share(old, crc_path(target))
    elif any(sums.data_chunks(region_chunks(it, status.st_size)) for it in sums.regions()):
        _share(sums.path, old_checksum_path(target))
    elif not is_unchanged or sums.regions() or old.with_suffix(".accept").exists():
        acceptance_path(target).touch()


def _share(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # The image directory may be a file system of its own.
        (draft := Path(f"{target}.part")).unlink(missing_ok=True)
        copy_sparse(source, draft)
        sync_path(draft)
        draft.rename(target)


def drop_drafts(images: Path) -> None:
    """Delete the unfinished imports of the old layout."""
    for unfinished in images.glob(".*.part*"):
        unfinished.unlink()


def drop(images: Path) -> None:
    """Delete the old layout."""
    for image in stored_images(images):
        if is_link(file := images / image.path.name, image.path):
            file.unlink()
    (images.parent / "image-versions.json").unlink(missing_ok=True)
    shutil.rmtree(images.parent / "image-checksums", ignore_errors=True)
