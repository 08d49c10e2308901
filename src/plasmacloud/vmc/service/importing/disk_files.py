"""Finds the format of a source disk and the other files that it needs, before QEMU opens it.

The author of a disk image chooses the names of its extents and of its parent, and could thereby copy any file of this
machine into the guest. Such names must therefore stay within one directory. QEMU is told every layer explicitly.
"""

import bisect
import itertools
import os
import re
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from plasmacloud.vmc.service.importing.archives import identify_non_disk
from plasmacloud.vmc.service.importing.description import SourceError

BY_SUFFIX: Final = "by suffix"
"""The stated format of a file that may be a copy of a raw volume, or a converted image."""
_HEAD_BYTES: Final = 1 << 20
_SECTOR: Final = 512
_MAX_LAYERS: Final = 64
_EXTERNAL_DATA: Final = 1 << 2
_VHD_DIFFERENCING: Final = b"\0\0\0\4"
_FORMAT_OF_SUFFIX: Final = {".qcow2": "qcow2", ".vmdk": "vmdk", ".vhdx": "vhdx", ".vdi": "vdi", ".vhd": "vpc"}
_MAGICS: Final = {b"QFI\xfb": "qcow2", b"KDMV": "vmdk", b"vhdxfile": "vhdx", b"conectix": "vpc"}
_EXTENT: Final = re.compile(r'RW \d+ (?:FLAT|SPARSE|VMFS|VMFSSPARSE|SESPARSE) "([^"/\\:]+)"( \d+)?')
_MERGE_HINT: Final = "merge it with `qemu-img convert -O qcow2 OLD NEW.qcow2`, and pass that file with --disk"


@dataclass(frozen=True)
class FileRange:
    """A file, or with ``length``, a member of an archive."""

    name: str
    path: Path
    offset: int = 0
    length: int | None = None

    def __str__(self) -> str:
        return str(self.path) if self.length is None else f"{self.name} in {self.path}"

    @property
    def size_bytes(self) -> int:
        with self.path.open("rb") as file:  # A block device has no size in its status.
            return file.seek(0, os.SEEK_END) if self.length is None else self.length

    def read(self, position: int, most_bytes: int) -> bytes:
        with self.path.open("rb") as file:
            file.seek(self.offset + position)
            return file.read(most_bytes if self.length is None else max(0, min(most_bytes, self.length - position)))


@dataclass(frozen=True)
class DiskFiles:
    """A disk as QEMU's block options, with all the files that it consists of."""

    name: str
    options: dict[str, object]
    paths: tuple[Path, ...]
    backing: "DiskFiles | None" = None
    extent_starts: tuple[int, ...] = ()
    """The disk offset at which each extent file begins. In ``paths``, these files follow their descriptor."""
    member_bytes: int | None = None  # the size of a disk that is a member of an archive
    origin: FileRange | None = None  # the file that an OVF descriptor names, which may be archived or compressed

    @property
    def locations(self) -> list[str]:
        """The files as the user knows them."""
        return [str(self.origin or self.paths[0]), *map(str, self.paths[1:])]

    def file_at(self, depth: int, position: int) -> tuple[str, Path, int | None]:
        """Return the name, path and member size of the file that holds a disk offset in the layer ``depth``."""
        if depth and self.backing is not None:
            return self.backing.file_at(depth - 1, position)
        index = bisect.bisect_right(self.extent_starts, position)
        return self.paths[index].name if index else self.name, self.paths[index], self.member_bytes


def file_within(directory: Path, path: Path) -> Path:
    """Return the real path of a regular file below ``directory``. Raises `SourceError`."""
    real = Path(os.path.realpath(path))
    if not real.is_relative_to(directory.resolve()):
        raise SourceError(f"the source refers to {real}, which is outside {directory}", hint=_MERGE_HINT)
    if not real.is_file():
        raise SourceError(f"the source needs the file {path}, which is missing", hint="copy all files of the VM")
    return real


def inspect_disk(file: FileRange, directory: Path | None, stated_format: str = "", depth: int = 0) -> DiskFiles:
    """Describe a disk that may refer to files below ``directory``. Raises `SourceError` and `OSError`."""
    head = file.read(0, _HEAD_BYTES)
    kind = _format_of(file, head, stated_format)
    extents, parent = _references(file, head, kind)
    node: dict[str, object] = {"driver": "host_device" if file.path.is_block_device() else "file"}
    node["filename"] = str(file.path.absolute())
    if file.length is not None:  # A tar archive pads its members to whole sectors.
        node = {"driver": "raw", "offset": file.offset, "size": file.length + -file.length % _SECTOR, "file": node}
    options: dict[str, object] = {"driver": kind, "file": node}
    paths, backing = [file.path], None
    if kind in ("qcow2", "vmdk"):
        options["backing"] = None
    if extents or parent:
        if directory is None or depth == _MAX_LAYERS:
            raise SourceError(f"the disk {file.name} depends on other files", hint=_MERGE_HINT)
        for name, least_bytes, _ in extents:
            paths.append(file_within(directory, file.path.parent / name))
            if paths[-1].stat().st_size < least_bytes:  # QEMU would read the missing part as zeros.
                hint = f"copy it again, or pad it with zeros: truncate -s {least_bytes} FILE"
                raise SourceError(f"{name} is shorter than {file.name} says", hint=hint)
        if parent:
            below = FileRange(parent, file_within(directory, file.path.parent / parent))
            backing = inspect_disk(below, directory, depth=depth + 1)
            if kind == "vmdk" and _vmdk_value(head, "parentCID") != _vmdk_value(below.read(0, _HEAD_BYTES), "CID"):
                raise SourceError(f"{parent} was changed after its snapshot {file.name} was taken")
            options["backing"] = backing.options
            paths += backing.paths
    starts = tuple(itertools.accumulate((length for _, _, length in extents), initial=0))[:-1]
    return DiskFiles(file.name, options, tuple(paths), backing, starts, file.length)


def probe_format(head: bytes) -> str:
    """Return the image format whose header these bytes are, or "" if there is none."""
    kind = next((kind for magic, kind in _MAGICS.items() if head.startswith(magic)), "")
    return kind or ("vdi" if head[64:68] == b"\x7f\x10\xda\xbe" else "")


def _format_of(file: FileRange, head: bytes, stated_format: str) -> str:
    """Return the format. The content of a raw volume is never probed, because its guest can write any header."""
    suffix = Path(file.name).suffix.lower()
    if not head:
        raise SourceError(f"the disk {file.name} is empty")
    if file.path.is_block_device():  # Proxmox can keep a qcow2 image in a logical volume.
        return "qcow2" if suffix == ".qcow2" else "raw"
    if stated_format == "raw":
        return "raw"
    if non_disk := identify_non_disk(head):
        raise SourceError(f"{file.name} is {non_disk.name}, not a disk", hint=non_disk.hint)
    if suffix == ".raw" or file.name.endswith("-flat.vmdk"):
        return "raw"
    probed = probe_format(head)
    if stated_format == BY_SUFFIX:
        if probed and suffix not in _FORMAT_OF_SUFFIX:
            hint = "give it the suffix of its format, such as .qcow2, or .raw if it is the copy of a raw volume"
            raise SourceError(f"{file.name} begins like a {probed} image, but its name does not say so", hint=hint)
        return _FORMAT_OF_SUFFIX.get(suffix, "raw")
    return probed or stated_format or _FORMAT_OF_SUFFIX.get(suffix, "raw")


def _references(file: FileRange, head: bytes, kind: str) -> tuple[list[tuple[str, int, int]], str]:
    """Return the name, minimum file size and virtual size of each of a disk's extents, and the name of its parent."""
    if kind == "vmdk":
        return _vmdk_extents(file, head), _vmdk_value(head, "parentFileNameHint")
    if kind == "vpc" and head.startswith(b"conectix") and head[60:64] == _VHD_DIFFERENCING:
        raise SourceError(f"{file.name} is a differencing disk", hint="merge it into its parent first")
    if kind == "qcow2" and head.startswith(b"QFI\xfb"):
        version, offset, length = struct.unpack_from(">IQI", head.ljust(_SECTOR), 4)
        if version >= 3 and int.from_bytes(head[72:80]) & _EXTERNAL_DATA:
            raise SourceError(f"the disk {file.name} has an external data file", hint=_MERGE_HINT)
        return [], os.fsdecode(head[offset : offset + length].partition(b"\0")[0]) if offset else ""
    return [], ""


def _vmdk_descriptor(head: bytes) -> str:
    return os.fsdecode(head[_SECTOR if head.startswith(b"KDMV") else 0 :].partition(b"\0")[0])


def _vmdk_value(head: bytes, key: str) -> str:
    setting = re.search(rf'(?m)^\s*{key}\s*=\s*"?([^"\r\n]*)', _vmdk_descriptor(head))
    return setting[1] if setting else ""


def _vmdk_extents(file: FileRange, head: bytes) -> list[tuple[str, int, int]]:
    if _vmdk_value(head, r"encryption\.keySafe"):
        raise SourceError(f"the disk {file.name} is encrypted", hint="remove the encryption in VMware first")
    if head.startswith(b"KDMV") and any(head[12:20]):
        return []
    if head.startswith(b"KDMV") or not _vmdk_value(head, "createType"):
        raise SourceError(f"{file.name} is neither a VMDK disk nor a VMDK descriptor")
    extents = []
    for line in map(str.strip, _vmdk_descriptor(head).split("\n")):
        if line.startswith(("RW", "RDONLY", "NOACCESS")):
            # QEMU silently skips an extent of another kind, such as a raw device mapping.
            if (extent := _EXTENT.fullmatch(line)) is None:
                raise SourceError(
                    f"the disk {file.name} has an unsupported extent: {line!r}", hint="export it as an OVA"
                )
            _, sectors, kind = line.split()[:3]
            least_bytes = (int(sectors) + int(extent[2] or 0)) * _SECTOR * (kind in ("FLAT", "VMFS"))
            extents.append((extent[1], least_bytes, int(sectors) * _SECTOR))
    return extents
