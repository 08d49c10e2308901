"""Finds the images in a pool's directory that cannot boot.

An import refuses such images, but operators may copy files into the directory, and 0.2.0 accepted more of them.
"""

import contextlib
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.images.formats import ImageError, recognise
from plasmacloud.vmc.storage.images.provisioning import BUILT_IN, files_of, list_images

_FileVersion = tuple[Path, int, int, int]


class UnbootableImages:
    """Reads each version of a file once."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._problems: dict[_FileVersion, str] = {}

    def scan(self) -> dict[str, str]:
        """Return, by image name, why it cannot boot and what to do about it. Blocks."""
        known, found = {}, {}
        for name in list_images(self._directory):
            with contextlib.suppress(OSError):  # The file may be deleted meanwhile.
                for path in files_of(self._directory, name)[:1] if name not in BUILT_IN else ():
                    status = path.stat()
                    version = (path, status.st_ino, status.st_size, status.st_ctime_ns)
                    known[version] = self._problems[version] if version in self._problems else _problem(path)
                    if known[version]:
                        found[name] = known[version]
        self._problems = known
        return found


def _problem(path: Path) -> str:
    try:
        check_bootable(find_qemu(), recognise(path))
    except UnbootableImageError as error:
        return f"{error}; {error.hint}"
    except (ImageError, ConfigError):
        pass  # An unreadable image is reported when a disk is made from it.
    return ""
