"""Compressed images and OVA files are read as streams, and damaged or incomplete ones are refused."""

import asyncio
import bz2
import gzip
import lzma
import random
import tarfile

import pytest
import zstandard
from ova_files import DESCRIPTOR, ova

from plasmacloud.vmc.service.importing.ova import Appliance, OvaReader
from plasmacloud.vmc.service.importing.ovf import describe_appliance
from plasmacloud.vmc.service.importing.unpacking import ByteStream, decompressed
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused

DATA = random.Random(1).randbytes(20_000) + bytes(3 << 20)
COMPRESSORS = {
    "xz": lambda data: lzma.compress(data, preset=0),
    "zstd": zstandard.ZstdCompressor(write_checksum=True).compress,
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
}
FILES = {"data.vmdk": b"data" * 200, "root.vmdk": b"root" * 300}


def stream_of(data):
    async def chunks():
        for start in range(0, len(data), 777):
            yield data[start : start + 777]

    return ByteStream(chunks())


def unpack(data):
    async def main():
        stream, kind = await decompressed(stream_of(data))
        return kind, b"".join([part async for part in stream.parts()])

    return asyncio.run(main())


def read_ova(data):
    async def main():
        reader = OvaReader(stream_of(data))
        files = await reader.open()
        appliance, _ = describe_appliance(reader.descriptor, files)
        return appliance, {name: b"".join([part async for part in disk]) async for name, disk in reader.disks()}

    return asyncio.run(main())


@pytest.mark.parametrize("kind", COMPRESSORS)
def test_every_frame_is_decompressed_and_damage_is_noticed(kind):
    packed = COMPRESSORS[kind](DATA)
    assert unpack(packed + packed + bytes(4)) == (kind, DATA * 2)
    with pytest.raises(ImageRefused, match="ends too early"):
        unpack(packed + packed[:-3])
    with pytest.raises(ImageRefused, match="is damaged"):
        unpack(packed[:5000] + bytes(8) + packed[5008:])


def test_plain_data_passes_unchanged():
    assert unpack(DATA[:9000]) == ("", DATA[:9000])


@pytest.mark.parametrize("kind", [tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_an_ova_gives_its_hardware_and_disks(kind):
    name = "data.vmdk" if kind == tarfile.USTAR_FORMAT else f"{'long ' * 30}.vmdk"
    files = {name: gzip.compress(b"data"), "root.vmdk": b"root", "notes.txt": b"hello"}
    appliance, disks = read_ova(ova(files, manifest=files, descriptor=DESCRIPTOR.replace("data.vmdk", name), kind=kind))
    assert appliance == Appliance(disks=("root.vmdk", name), cpus=2, memory_mib=4096, uefi=True)
    assert disks == {name: b"data", "root.vmdk": b"root"}


@pytest.mark.parametrize("href", ["../other.vmdk", "/srv/other.vmdk", "file:other", "%2e%2e%2fother", "a\\b", ""])
def test_an_ova_that_names_a_file_outside_itself_is_refused(href):
    with pytest.raises(ImageRefused, match="outside the archive"):
        read_ova(ova(FILES, descriptor=DESCRIPTOR.replace("root.vmdk", href)))


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (ova({**FILES, "root.vmdk": "other.vmdk"}), "is a link"),
        (ova({**FILES, "../extra": b""}), "outside the archive"),
        (ova({"data.vmdk": b""}), "names the file 'root.vmdk', but does not contain it"),
        (ova(FILES, manifest={"data.vmdk": b"other"}), "does not match the OVA's manifest"),
        (ova({**FILES, "root.vmdk": DATA[:20_000]})[:10_000], "ends too early"),
        (ova(FILES, descriptor="<!DOCTYPE a><a/>"), "document type declaration"),
        (ova(FILES, descriptor="<a>"), "not valid XML"),
        (ova(FILES, descriptor="<a/>"), "contains no disk"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_ova_is_refused(data, problem):
    with pytest.raises(ImageRefused, match=problem):
        read_ova(data)
