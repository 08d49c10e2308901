"""Reads an OVA while it streams: a tar archive of an OVF descriptor, a manifest and disks (DMTF DSP0243).

Nothing is extracted to a file, so the names in the archive are never used as paths. An OVA that names a file outside
itself is refused all the same, because it is incomplete.
"""

import hashlib
import re
import tarfile
from collections.abc import AsyncIterator
from typing import Final
from urllib.parse import unquote
from xml.etree import ElementTree

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.vmc.service.importing.unpacking import ByteStream, decompressed
from plasmacloud.vmc.storage.shared.images.protocol import PART_BYTES, ImageRefused

_TEXT_BYTES: Final = 16 << 20
_CHECKSUM: Final = re.compile(r"^(SHA1|SHA256|SHA512) ?\((.+)\) ?= ?([0-9A-Fa-f]+)\s*$", re.MULTILINE)


class Appliance(msgspec.Struct, frozen=True, kw_only=True):
    """What an OVF descriptor says about its VM. Numbers that it omits are 0."""

    disks: tuple[str, ...]  # the file names, beginning with the root disk
    cpus: int = 0
    memory_mib: int = 0
    uefi: bool = False
    launch_options: tuple[str, ...] = ()  # the options of `plasma vm create` for its devices


def parse_envelope(text: bytes) -> ElementTree.Element:
    """Parse the XML of an OVF descriptor with self-contained disks. Raises `ImageRefused`."""
    if b"<!DOCTYPE" in text.replace(b"\0", b""):
        raise ImageRefused("the OVF descriptor has a document type declaration, which could name other files")
    try:
        root = ElementTree.fromstring(text)
    except (ElementTree.ParseError, ValueError, LookupError) as error:
        raise ImageRefused(f"the OVF descriptor is not valid XML: {error}") from error
    if any("chunkSize" in attributes_of(file) for file in root.iterfind("{*}References/{*}File")):
        raise ImageRefused("the OVA's disks are split into chunks", hint="export it without --chunkSize")
    if any("parentRef" in attributes_of(disk) for disk in root.iterfind("{*}DiskSection/{*}Disk")):
        raise ImageRefused("a disk of the OVA depends on a parent disk", hint="export the VM without its snapshots")
    return root


def _disk_files(text: bytes) -> tuple[str, ...]:
    root = parse_envelope(text)
    if len(root.findall(".//{*}VirtualSystem")) > 1:
        raise ImageRefused("the OVA contains several VMs", hint="import each with `plasma vm import --vm NAME`")
    references = map(attributes_of, root.iterfind("{*}References/{*}File"))
    files = {file.get("id"): plain_name(file.get("href", "")) for file in references}
    declared = [attributes_of(disk) for disk in root.iterfind("{*}DiskSection/{*}Disk")]
    disks = tuple(files[disk["fileRef"]] for disk in declared if disk.get("fileRef", "") in files)
    if not disks:
        raise ImageRefused("the OVA contains no disk")
    return disks


def parse_manifest(text: bytes) -> dict[str, tuple[str, str]]:
    """Return the algorithm and the checksum of each file in a manifest."""
    return {name: (kind.lower(), checksum.lower()) for kind, name, checksum in _CHECKSUM.findall(decode_text(text))}


def attributes_of(element: ElementTree.Element) -> dict[str, str]:
    """Return the attributes by their names without namespaces."""
    return {name.rpartition("}")[2]: value for name, value in element.attrib.items()}


def plain_name(name: str) -> str:
    """Return the name of a file in the archive. Raises `ImageRefused` for a path or a URL."""
    plain = unquote(name).removeprefix("./")
    if plain in ("", ".", "..") or re.search(r"[/\\]|^[A-Za-z][A-Za-z0-9+.-]*:", plain):
        raise ImageRefused(f"the OVA names the file {name!r}, which is outside the archive")
    return plain


async def is_archive(stream: ByteStream) -> bool:
    """Return whether a stream is a tar archive."""
    return (await stream.peek(262))[257:] == b"ustar"


class OvaReader:
    """One pass through an OVA. Call `open`, and then consume each of the `disks`. Methods raise `ImageRefused`."""

    def __init__(self, stream: ByteStream) -> None:
        self.descriptor = b""
        self._stream = stream
        self._expected: dict[str, tuple[str, str]] = {}  # by file: the manifest's algorithm and checksum
        self._computed: dict[str, dict[str, str]] = {}  # by file and algorithm
        self._missing: set[str] = set()

    async def open(self) -> tuple[str, ...]:
        """Read the descriptor, which the standard puts first, and return the names of the disks' files."""
        member = await self._next_member()
        if member is None or not member[0].lower().endswith(".ovf"):
            hint = "extract the disk image from it, and import that"
            raise ImageRefused("this tar archive is not an OVA: it does not begin with an .ovf file", hint=hint)
        self.descriptor = await self._text(*member)
        self._missing = set(files := _disk_files(self.descriptor))
        return files

    async def disks(self) -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
        """Yield the name and the data of each disk. The last one ends only once the whole archive is verified."""
        while self._missing:
            member = await self._next_disk()
            if member is None:
                raise ImageRefused(f"the OVA names the file {min(self._missing)!r}, but does not contain it")
            self._missing.remove(member[0])
            yield member[0], self._disk(*member)

    async def _disk(self, name: str, size_bytes: int) -> AsyncIterator[bytes]:
        contents, _ = await decompressed(ByteStream(self._data(name, size_bytes)))
        async for part in contents.parts():
            yield part
        if not self._missing:
            await self._next_disk()
            async for _rest in self._stream.parts():  # The source checks its own checksum at its end.
                pass
        self._verify()

    async def _next_disk(self) -> tuple[str, int] | None:
        while (member := await self._next_member()) is not None and member[0] not in self._missing:
            if member[0].lower().endswith(".mf"):
                self._expected |= parse_manifest(await self._text(*member))
            else:
                async for _ in self._data(*member):
                    pass
        return member

    def _verify(self) -> None:
        for name, (algorithm, checksum) in self._expected.items():
            if self._computed.get(name, {}).get(algorithm, checksum) != checksum:
                raise ImageRefused(f"the file {name!r} does not match the OVA's manifest", hint="download it again")

    async def _next_member(self) -> tuple[str, int] | None:
        """Return the name and the size of the next file, or None at the end of the archive."""
        extended: dict[str, str] = {}
        while any(block := await self._stream.read(tarfile.BLOCKSIZE)):
            with reported_as(ImageRefused, "the tar archive is damaged", tarfile.HeaderError):
                header = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
            if header.type in (tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.GNUTYPE_LONGNAME):
                text = (await self._text("", header.size)).decode(errors="replace")
                pax = dict(re.findall(r"^\d+ (path|size)=(.*)$", text, re.MULTILINE))
                extended |= {"path": text.rstrip("\0")} if header.type == tarfile.GNUTYPE_LONGNAME else pax
            elif header.type in (tarfile.REGTYPE, tarfile.AREGTYPE) and header.size >= 0:
                size = extended.get("size", "")
                return plain_name(extended.get("path", header.name)), int(size) if size.isdecimal() else header.size
            elif not header.isdir():
                raise ImageRefused(f"{header.name!r} in the archive is a link or a special file")
        return None

    async def _text(self, name: str, size_bytes: int) -> bytes:
        if not 0 <= size_bytes <= _TEXT_BYTES:
            raise ImageRefused(f"the OVA has {size_bytes} bytes of metadata in one file, which is too much")
        return b"".join([part async for part in self._data(name, size_bytes)])

    async def _data(self, name: str, size_bytes: int) -> AsyncIterator[bytes]:
        algorithms = self._expected[name][:1] if name in self._expected else ("sha1", "sha256", "sha512")
        digests = {algorithm: hashlib.new(algorithm) for algorithm in algorithms}
        left = size_bytes
        while left:
            if not (part := await self._stream.read(min(left, PART_BYTES))):
                raise ImageRefused("the OVA ends too early", hint="download it again")
            left -= len(part)
            for digest in digests.values():
                digest.update(part)
            yield part
        await self._stream.read(-size_bytes % tarfile.BLOCKSIZE)
        self._computed[name] = {algorithm: digest.hexdigest() for algorithm, digest in digests.items()}
