"""Opens the source of an import: recognises its kind, and locates the files of its disks."""

import contextlib
import dataclasses
import gzip
import hashlib
import re
import shutil
import subprocess
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path, PureWindowsPath
from typing import Final

from plasmacloud.base.files.scratch import scratch_root
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.vmc.model.adopted_images import ADOPTED
from plasmacloud.vmc.service.importing.archives import identify_non_disk
from plasmacloud.vmc.service.importing.description import DiskNotFound, SourceDisk, SourceError, SourceNic, SourceVm
from plasmacloud.vmc.service.importing.disk_files import BY_SUFFIX, DiskFiles, FileRange, file_within, inspect_disk
from plasmacloud.vmc.service.importing.ova import parse_manifest, plain_name
from plasmacloud.vmc.service.importing.ovf import parse_ovf
from plasmacloud.vmc.service.importing.proxmox import is_proxmox, parse_proxmox
from plasmacloud.vmc.service.importing.vmx import is_vmx, parse_vmx
from plasmacloud.vmc.storage.shared.images.protocol import READ_BYTES

_TEXT_BYTES: Final = 16 << 20
_PVESM_S: Final = 60.0
_KINDS: Final = "an OVA, an OVF descriptor, a VMX file or a Proxmox configuration"

Say = Callable[[str], None]


class Source:
    """A VM whose disks lie beside its configuration. Methods block, and raise `PlasmaError` and `OSError`."""

    def __init__(self, vm: SourceVm, path: Path) -> None:
        self.vm = vm
        self.path = path
        self.files_read: dict[str, list[str]] = {"configuration": [str(path)]} if path.is_file() else {}
        self.warnings: list[str] = []

    def locate(self, disk: SourceDisk) -> DiskFiles:
        """Find the files of a disk that is not blank."""
        directory, reference = self.path.parent, PureWindowsPath(disk.reference)
        path = directory / reference.as_posix()
        if not path.is_file():  # A file of the same name beside the configuration may be another disk.
            raise _not_found(disk)
        return inspect_disk(FileRange(path.name, file_within(directory, path)), directory, disk.format)

    def verify(self, progress: Callable[[int, int], None]) -> None:
        """Compare the files that were located with the source's checksums, if it has any."""


class _ProxmoxSource(Source):
    def locate(self, disk: SourceDisk) -> DiskFiles:
        if (volume := re.fullmatch(r"[A-Za-z][\w.-]*:(?:.*/)?([^/]+)", disk.reference)) is None:
            raise _not_found(disk)  # A device of the Proxmox host is read only if the user names it.
        name, directory = volume[1], self.path.parent
        extracted = f"disk-drive-{disk.key}.raw"  # as `vma extract` names it
        names = {extracted, *(Path(name).stem + suffix for suffix in ("", ".raw", ".img", ".qcow2", ".vmdk"))}
        copies = sorted(each for each in names if (directory / each).is_file())
        # Volumes on different storages can have the same name.
        stems = [Path(other.reference.partition(":")[2]).stem for other in self.vm.volumes]
        if len(copies) > 1 or (copies not in ([], [extracted]) and stems.count(Path(name).stem) > 1):
            problem = f"it is unclear whether {' or '.join(copies)} holds {disk.key}"
            raise SourceError(problem, hint=f"name its file with --disk {disk.key}=FILE")
        for copy in copies:
            file = FileRange(copy, file_within(directory, directory / copy))
            return inspect_disk(file, directory, {name: disk.format, extracted: "raw"}.get(copy, BY_SUFFIX))
        path = _volume_path(disk)
        # A linked clone refers to its template as ../ID/FILE.
        return inspect_disk(FileRange(name, path), path.parent.parent if path.is_file() else None, disk.format)


def _runs_on_proxmox(vm_id: str) -> bool:
    try:
        return Path("/proc", str(int(Path(f"/run/qemu-server/{vm_id}.pid").read_text()))).exists()
    except (OSError, ValueError):
        return False


def _volume_path(disk: SourceDisk) -> Path:
    """Ask Proxmox for the path of a volume, if this machine is a Proxmox host."""
    try:
        argv = ["pvesm", "path", disk.reference]
        path = Path(subprocess.run(argv, capture_output=True, text=True, timeout=_PVESM_S, check=True).stdout.strip())
    except (OSError, subprocess.SubprocessError) as error:
        raise _not_found(disk) from error
    if not path.is_file() and not path.is_block_device():
        hint = f"activate it with `lvchange -ay` or map it with `rbd map`, and pass --disk {disk.key}=DEVICE"
        hint += f"; a pool in the same Ceph can adopt it with --disk {disk.key}=rbd:NAME"
        raise DiskNotFound(f"the volume {disk.reference} is not available as a file or a block device", hint=hint)
    return path


class _OvfSource(Source):
    """An OVF descriptor in a directory, or in an archive with these ``members``."""

    def __init__(
        self, descriptor: FileRange, members: dict[str, FileRange], stack: contextlib.ExitStack, say: Say, vm: str
    ):
        super().__init__(parse_ovf(descriptor.read(0, _TEXT_BYTES), vm), descriptor.path)
        self._members, self._stack, self._say = members, stack, say
        self._used = [descriptor]
        self._manifest = self._find(next((it for it in members if it.lower().endswith(".mf")), f"{self.path.stem}.mf"))
        self.files_read["configuration"] = [str(file) for file in (descriptor, self._manifest) if file]

    def locate(self, disk: SourceDisk) -> DiskFiles:
        if (file := self._find(disk.reference)) is None:
            raise _not_found(disk)
        self._used.append(file)
        if disk.compressed or (file.name.endswith(".gz") and file.read(0, 2) == b"\x1f\x8b"):
            return dataclasses.replace(inspect_disk(self._decompress(file), None), origin=file)
        return dataclasses.replace(inspect_disk(file, None if self._members else self.path.parent), origin=file)

    def verify(self, progress: Callable[[int, int], None]) -> None:
        if (manifest := self._manifest) is None:
            return
        name = manifest.name
        self._say(f"verifying the checksums in {name}")
        expected = parse_manifest(manifest.read(0, _TEXT_BYTES))
        files = [file for file in self._used if file.name in expected]
        done_bytes, total_bytes = 0, sum(file.size_bytes for file in files)
        for file in files:
            digest = hashlib.new(expected[file.name][0])
            for position in range(0, file.size_bytes, READ_BYTES):
                digest.update(part := file.read(position, READ_BYTES))
                progress(done_bytes := done_bytes + len(part), total_bytes)
            if digest.hexdigest() != expected[file.name][1]:
                raise SourceError(f"{file.name} does not match its checksum in {name}", hint="export or copy it again")

    def _find(self, name: str) -> FileRange | None:
        if self._members:
            return self._members.get(name)
        path = self.path.parent / name
        return FileRange(name, file_within(self.path.parent, path)) if path.is_file() else None

    def _decompress(self, file: FileRange) -> FileRange:
        """Unpack a disk into a temporary file, because QEMU needs random access."""
        target = Path(
            self._stack.enter_context(tempfile.TemporaryDirectory(prefix="plasma-import-", dir=scratch_root())), "disk"
        )
        self._say(f"unpacking {file.name} into {target.parent}")
        try:
            with gzip.GzipFile(fileobj=_RangeReader(file), mode="rb") as packed, target.open("wb") as unpacked:
                shutil.copyfileobj(packed, unpacked, READ_BYTES)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise SourceError(f"{file.name} is damaged: {error}", hint="export or copy it again") from error
        except OSError as error:
            raise SourceError(
                f"cannot unpack {file.name}: {error.strerror}", hint="set TMPDIR to a larger disk"
            ) from error
        return FileRange(file.name.removesuffix(".gz"), target)


class _RangeReader:
    """A `FileRange` as the file object that `gzip` needs."""

    def __init__(self, file: FileRange) -> None:
        self._file, self._position = file, 0

    def read(self, most_bytes: int) -> bytes:
        data = self._file.read(self._position, most_bytes)
        self._position += len(data)
        return data

    def seek(self, position: int) -> None:
        self._position = position


@contextlib.contextmanager
def open_source(path: Path, say: Say, vm: str = "") -> Iterator[Source]:
    """Open a file, a directory with one configuration, or ``rbd:NAME``. Raises `PlasmaError` and `OSError`.

    ``vm`` selects one of the VMs in an OVF descriptor.
    """
    if (image := str(path).removeprefix(ADOPTED)) not in ("", str(path)):
        disk = SourceDisk(key="root", controller="virtio", rbd_image=image)
        nic = SourceNic(key="nic0", network="network", model="virtio")
        yield Source(SourceVm(name=Path(image).name, disks=[disk], nics=[nic]), path)
        return
    path = _configuration_in(path) if path.is_dir() else path
    if not path.is_file():
        raise SourceError(f"{path} is not a regular file", hint=f"save {_KINDS} as a file first")
    file = FileRange(path.name, path)
    head = file.read(0, _TEXT_BYTES)
    text = _decode(head)
    with contextlib.ExitStack() as stack:
        if head[257:262] == b"ustar":
            members = _ova_members(path)
            yield _OvfSource(next(it for it in members.values() if _is_descriptor(it.name)), members, stack, say, vm)
        elif re.search(r"<(\w+:)?Envelope\b", text):
            yield _OvfSource(file, {}, stack, say, vm)
        elif vm:
            raise SourceError(f"{path.name} is not an OVA or an OVF descriptor", hint="leave out --vm")
        elif is_vmx(text):
            if any(path.parent.glob("*.lck")):
                say("warning: the directory has VMware lock files; a copy of a running VM may be inconsistent")
            yield Source(parse_vmx(text), path)
        elif is_proxmox(text):
            if path.absolute().is_relative_to("/etc/pve") and _runs_on_proxmox(path.stem):
                raise SourceError(f"the Proxmox VM {path.stem} is running", hint=f"run `qm shutdown {path.stem}` first")
            yield _ProxmoxSource(parse_proxmox(text), path)
        elif non_disk := identify_non_disk(head, path.name):
            raise SourceError(f"{path.name} is {non_disk.name}, which cannot be imported", hint=non_disk.hint)
        else:
            raise SourceError(f"{path.name} is not {_KINDS}", hint="import a single disk with `plasma image import`")


def _decode(data: bytes) -> str:
    """Return the text of a configuration, or "" for binary data. A VMX file can declare a legacy encoding."""
    text = decode_text(data)
    if "\ufffd" in text and (declared := re.match(r'\.encoding = "([\w-]+)"', text)):
        with contextlib.suppress(LookupError, ValueError):
            text = decode_text(data.decode(declared[1]).encode())
    return "" if "\0" in text else text


def _is_descriptor(name: str) -> bool:
    return name.lower().endswith(".ovf") and not Path(name).name.startswith("._")


def _configuration_in(directory: Path) -> Path:
    paths = [
        path for path in sorted(directory.glob("[!.]*")) if path.suffix.lower() in (".ovf", ".vmx", ".conf", ".ova")
    ]
    if len(paths) != 1:
        problem = f"several VMs: {', '.join(path.name for path in paths)}" if paths else "no VM"
        raise SourceError(f"{directory} contains {problem}", hint=f"name {_KINDS}")
    return paths[0]


def _ova_members(path: Path) -> dict[str, FileRange]:
    """List the files of an OVA, which are then read in place."""
    try:
        with tarfile.open(path, "r:") as archive:
            members = [member for member in archive if not member.isdir()]
    except tarfile.TarError as error:
        raise SourceError(f"{path.name} is damaged: {error}", hint="export or copy it again") from error
    if sum(_is_descriptor(member.name) for member in members) != 1:
        kind = "an XVA archive of XenServer" if any(it.name == "ova.xml" for it in members) else "a tar archive"
        raise SourceError(f"{path.name} is {kind}, not an OVA with one .ovf file", hint="export the VM as an OVA")
    for member in members:
        if not member.isreg() or member.issparse():
            hint = "extract the archive, and import its directory"
            raise SourceError(f"{member.name!r} in {path.name} is a link, a sparse file or a special file", hint=hint)
    return {plain_name(it.name): FileRange(plain_name(it.name), path, it.offset_data, it.size) for it in members}


def _not_found(disk: SourceDisk) -> SourceError:
    hint = f"name its file or device with --disk {disk.key}=PATH, or leave it out with --disk {disk.key}=none"
    return DiskNotFound(f"cannot find the disk {disk.key} ({disk.reference!r})", hint=hint)
