"""Finds out the format and the size of the images in a pool's directory, and how they boot."""

import contextlib
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.shared.images.catalog import ImageSummary, summarize
from plasmacloud.vmc.storage.shared.images.formats import ImageError, recognise
from plasmacloud.vmc.storage.shared.images.image_files import files_of
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN, list_images, volume_size
from plasmacloud.vmc.storage.shared.images.qemu_img import disk_head, disk_size

RECHECK_S: Final = 60.0
"""The longest time between two looks at the directory, whose changes the kernel normally reports."""

_FileVersion = tuple[str, Path, int, int, int]


class ImageScanner:
    """Lists the images of a directory, and inspects each version of a file only once."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._inspected: dict[_FileVersion, ImageSummary] = {}

    def scan(self, *, inspect: bool = True) -> dict[str, ImageSummary]:
        """Return the images by name. Without ``inspect``, they have only the size of their file. Blocks."""
        images, inspected = {}, {}
        for name in list_images(self.directory):
            with contextlib.suppress(OSError):  # The file may be deleted meanwhile.
                for path in files_of(self.directory, name)[:1] if name not in BUILT_IN else ():
                    status = path.stat()
                    version = (name, path, status.st_ino, status.st_size, status.st_ctime_ns)
                    info = ImageInfo(name=name, file_bytes=status.st_size)
                    known = self._inspected.get(version) if inspect else ImageSummary(info)
                    images[name] = known or _inspect(path, info)
                    if images[name].info.format:  # Otherwise the drive may have failed only briefly.
                        inspected[version] = images[name]
        self._inspected = inspected
        return images


def _inspect(path: Path, info: ImageInfo) -> ImageSummary:
    try:
        image = recognise(path)
    except ImageError as error:
        return ImageSummary(ImageInfo(name=info.name, problem=str(error)))
    info = replace(info, format="iso" if image.is_iso else image.format)
    try:
        qemu = find_qemu()
        disk_bytes = volume_size(info.name, disk_size(qemu, image), 0)
        return summarize(info, disk_bytes, disk_head(qemu, image), f"the image {path.name}")
    except (ImageError, ConfigError):
        return ImageSummary(info)  # An unreadable image is reported when a disk is made from it.
