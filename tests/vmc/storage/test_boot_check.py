"""Images that a BIOS cannot boot are recognised in every format, and those that it can boot are not refused."""

import asyncio
import struct
import subprocess
import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pool_rig import stored

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests import caller, scribe, ticker
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.builtin.images.scanner import ImageScanner
from plasmacloud.vmc.storage.shared.images.boot_check import UnbootableImageError, check_disk_head
from plasmacloud.vmc.storage.shared.images.catalog import with_images
from plasmacloud.vmc.storage.shared.images.formats import ENDING_OF
from plasmacloud.vmc.storage.shared.images.provisioning import make_disk
from plasmacloud.vmc.storage.shared.images.truncation import described_bytes

EFI_SYSTEM = "C12A7328-F81F-11D2-BA4B-00A0C93EC93B"
BIOS_BOOT = "21686148-6449-6E6F-744E-656564454649"
LINUX_ROOT = "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709"
GRUB = b"\xeb\x63\x90" + bytes(380) + b"GRUB \0Geom\0"
WINDOWS = b"\x33\xc0\x8e\xd0Invalid partition table\0Error loading operating system\0Missing operating system"


def mbr(code: bytes, kind: int, *, active: bool = False) -> bytes:
    entry = struct.pack("<B3xB3xII", 0x80 * active, kind, 1, 2047)
    return code.ljust(440, b"\0") + b"DISK\0\0" + entry.ljust(64, b"\0") + b"\x55\xaa"


def gpt(code: bytes, *types: str, sector_bytes: int = 512) -> bytes:
    header = b"EFI PART".ljust(72, b"\0") + struct.pack("<QII", 2, 128, 128)
    entries = b"".join(uuid.UUID(each).bytes_le.ljust(128, b"\0") for each in types)
    start = mbr(code, 0xEE).ljust(sector_bytes, b"\0") + header.ljust(sector_bytes, b"\0")
    return (start + entries).ljust(1 << 20, b"\0")


UEFI_ONLY = gpt(b"", LINUX_ROOT, EFI_SYSTEM)
HYBRID = gpt(GRUB, LINUX_ROOT, BIOS_BOOT, EFI_SYSTEM)


@pytest.mark.parametrize(
    "head",
    [HYBRID, gpt(GRUB, EFI_SYSTEM), mbr(GRUB, 0x83), mbr(WINDOWS, 0x07, active=True), ticker.IMAGE, caller.IMAGE],
    ids=["hybrid", "hybrid with block lists", "GRUB", "Windows for BIOS", "ticker", "caller"],
)
def test_a_bootable_disk_passes(head):
    assert check_disk_head(head, "it") is False


@pytest.mark.parametrize(
    "head",
    [UEFI_ONLY, gpt(b"", EFI_SYSTEM, sector_bytes=4096), gpt(WINDOWS, EFI_SYSTEM), mbr(b"", 0xEF)],
    ids=["GPT", "4 KiB sectors", "Windows", "MBR"],
)
def test_a_disk_without_bios_boot_code_needs_uefi(head):
    assert check_disk_head(head, "it") is True


@pytest.mark.parametrize(
    ("head", "problem"),
    [
        (b"", "has no boot sector"),
        (bytes(4096), "has no boot sector"),
        (gpt(b"", LINUX_ROOT), "has no boot code"),
        (mbr(b"", 0x83, active=True), "has no boot code"),
        (mbr(b"\xeb\x3c\x90mkfs.fat This is not a bootable disk.", 0), "has no boot code"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unbootable_disk_is_refused_with_advice(head, problem):
    with pytest.raises(UnbootableImageError, match=problem) as raised:
        check_disk_head(head, "it")
    assert "genericcloud" in (raised.value.hint or "")


@given(st.binary(max_size=200))
def test_a_corrupt_partition_table_does_not_break_the_check(garbage):
    check_disk_head(mbr(GRUB, 0xEE) + b"EFI PART" + garbage, "it")
    described_bytes(mbr(GRUB, 0xEE) + b"EFI PART" + garbage)
    assert described_bytes(garbage) == 0


@pytest.mark.parametrize("sector_bytes", [512, 4096])
def test_the_first_sectors_show_where_the_data_of_a_disk_ends(sector_bytes):
    head = bytearray(gpt(GRUB, LINUX_ROOT, EFI_SYSTEM, sector_bytes=sector_bytes))
    struct.pack_into("<QQ", head, 2 * sector_bytes + 32, 5000, 9999)
    assert described_bytes(bytes(head)) == 10_000 * sector_bytes
    assert described_bytes(mbr(GRUB, 0x83)) == 1 << 20
    iso = mbr(GRUB, 0x17).ljust(0x8000, b"\0") + b"\x01CD001" + struct.pack("<74xI44xH2x", 300, 2048)
    assert described_bytes(iso) == 300 * 2048
    assert [described_bytes(it) for it in (ticker.IMAGE, caller.IMAGE, scribe.disk_content()[:512])] == [0, 0, 0]


@pytest.mark.parametrize("kind", ENDING_OF)
def test_the_disk_inside_every_format_is_checked(tmp_path, kind):
    try:
        qemu = find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    if qemu.img is None:
        pytest.skip("there is no qemu-img")
    (images := tmp_path / "images").mkdir()

    def write(name: str, data: bytes) -> None:
        (tmp_path / "source").write_bytes(data)
        argv = [
            str(qemu.img),
            "convert",
            "-f",
            "raw",
            "-O",
            kind,
            tmp_path / "source",
            stored(images, name + ENDING_OF[kind]),
        ]
        subprocess.run(argv, env=qemu.full_environment(), check=True)

    write("uefi", UEFI_ONLY)
    write("hybrid", HYBRID)
    write("data", gpt(b"", LINUX_ROOT))
    scanner = ImageScanner(images)
    pool = with_images(PoolRecord(name="pool", address=""), scanner.scan())
    assert {name: "has no boot code" in problem for name, problem in pool.unbootable.items()} == {"data": True}
    assert (pool.uefi_only, pool.isos) == (("uefi",), ())
    assert pool.image_bytes["hybrid"] >= len(HYBRID)
    with (tmp_path / "source").open() as lock, pytest.raises(UnbootableImageError, match=r"no boot code.*; use an"):
        asyncio.run(make_disk(qemu, images, "data", 0, tmp_path / "disk.raw", progress=print, lock=lock.fileno()))
    assert not list(tmp_path.glob("disk.*"))

    stored(images, f"uefi{ENDING_OF[kind]}").unlink()
    write("uefi", HYBRID + bytes(1 << 20) + b"repaired".ljust(512))
    pool = with_images(pool, scanner.scan())
    assert (list(pool.unbootable), pool.uefi_only) == (["data"], ())
