"""Finds the images in a pool's directory that cannot boot, that need UEFI, or that are ISO files."""

import contextlib
from pathlib import Path
from typing import NamedTuple

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests.linux import recipes
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_bootable
from plasmacloud.vmc.storage.shared.images.formats import ImageError, recognise
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN, files_of, known_disk_size, list_images

_FileVersion = tuple[Path, int, int, int]


class _Finding(NamedTuple):
    problem: str = ""
    needs_uefi: bool = False
    is_iso: bool = False
    disk_bytes: int = 0


class UnbootableImages:
    """Reads each version of a file once. ``isos`` and ``uefi_only`` are the image names that the last scan found.

    ``disk_bytes`` has the size of a disk that is created from each image, where that is known.
    """

    def __init__(self, directory: Path) -> None:
        self.isos: tuple[str, ...] = ()
        self.uefi_only: tuple[str, ...] = ()
        self.disk_bytes: dict[str, int] = {}
        self._directory = directory
        self._findings: dict[_FileVersion, _Finding] = {}

    def scan(self) -> dict[str, str]:
        """Return, by image name, why it cannot boot as a root disk and what to do about it. Blocks."""
        known, found = {}, {}
        for name in list_images(self._directory):
            with contextlib.suppress(OSError):  # The file may be deleted meanwhile.
                for path in files_of(self._directory, name)[:1] if name not in BUILT_IN else ():
                    status = path.stat()
                    version = (path, status.st_ino, status.st_size, status.st_ctime_ns)
                    found[name] = known[version] = self._findings.get(version) or _inspect(path)
        self._findings = known
        self.isos = tuple(name for name, finding in found.items() if finding.is_iso)
        self.uefi_only = tuple(name for name, finding in found.items() if finding.needs_uefi)
        sizes = {name: size_bytes for name, (_, size_bytes) in BUILT_IN.items()}
        if recipes.IMAGE not in found:
            sizes[recipes.IMAGE] = recipes.DATA_OFFSET + recipes.DATA_BYTES
        self.disk_bytes = sizes | {name: finding.disk_bytes for name, finding in found.items() if finding.disk_bytes}
        return {name: finding.problem for name, finding in found.items() if finding.problem}


def _inspect(path: Path) -> _Finding:
    try:
        image = recognise(path)
        qemu = find_qemu()
        found = _Finding(is_iso=image.is_iso, disk_bytes=known_disk_size(qemu, image))
        return found._replace(needs_uefi=check_bootable(qemu, image))
    except UnbootableImageError as error:
        return found._replace(problem=f"{error}; {error.hint}")
    except (ImageError, ConfigError):
        return _Finding()  # An unreadable image is reported when a disk is made from it.
