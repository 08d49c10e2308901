"""Finds the files in a pool's image directory.

::

    FILE                             the inbox, into which operators copy files
    .stored/FILE.SIZE.VERSION/FILE   an image, with its checksums beside it

A stored image never changes. Its folder is written under a name that begins with a dot, and is then renamed.
"""

import contextlib
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.vmc.storage.shared.images.formats import ENDINGS, image_of_file

STORED: Final = ".stored"
_FOLDER: Final = re.compile(r"([^./][^/]*)\.(\d+)\.(\w+)")
_SIDECARS: Final = (".crc", ".sums", ".accept", ".converting")


class StoredImage(NamedTuple):
    """One version of an image."""

    path: Path
    size_bytes: int
    version: str

    @property
    def name(self) -> str:
        return image_of_file(self.path.name)

    @property
    def is_whole(self) -> bool:
        """Whether the file exists and has its size."""
        with contextlib.suppress(FileNotFoundError):
            return self.path.stat().st_size == self.size_bytes
        return False


def new_image(directory: Path, file: str, size_bytes: int, version: str) -> StoredImage | None:
    """Return where a version belongs, or None if its names are not valid."""
    image = _image_in(directory / STORED, f"{file}.{size_bytes}.{version}")
    return image if image and image.version == version and not file.endswith(_SIDECARS) else None


def _image_in(store: Path, folder: str) -> StoredImage | None:
    parts = _FOLDER.fullmatch(folder)
    return parts and StoredImage(store / folder / parts[1], int(parts[2]), parts[3])


def image_at(path: Path) -> StoredImage | None:
    """Return the stored image whose file this is, if any."""
    store = path.parent.parent
    return _image_in(store, path.parent.name) if store.name == STORED else None


def stored_images(directory: Path) -> list[StoredImage]:
    """Return all stored images. A name has two versions only while it is being replaced. Raises ``OSError``."""
    with contextlib.suppress(FileNotFoundError):
        folders = sorted(os.listdir(directory / STORED))
        return [image for folder in folders if (image := _image_in(directory / STORED, folder))]
    return []


def inbox_files(directory: Path) -> list[Path]:
    """Return the files that were copied in. Raises ``OSError``."""
    return sorted(path for path in directory.iterdir() if not path.name.startswith(".") and path.is_file())


def files_of(directory: Path, name: str) -> list[Path]:
    """Return the stored files that have this name, with or without a suffix. The first one is the image."""
    files = [name + ending for ending in ("", *ENDINGS)]
    return [image.path for image in stored_images(directory) if image.path.name in files and image.path.is_file()]


def inbox_files_of(directory: Path, name: str) -> list[Path]:
    """Return the files in the inbox that have this name. They may be incomplete, so only the catalog reads them."""
    return [path for ending in ("", *ENDINGS) if (path := directory / (name + ending)).is_file()]
