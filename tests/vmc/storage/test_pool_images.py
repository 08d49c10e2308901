"""Creating disks from built-in images and from image files in foreign formats."""

import asyncio
import errno
import struct
import subprocess
from pathlib import Path

import msgspec
import pytest
from pool_rig import stored

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests import linux, ticker
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.images.scanner import ImageScanner
from plasmacloud.vmc.storage.shared.images import linux_image
from plasmacloud.vmc.storage.shared.images.catalog import with_images
from plasmacloud.vmc.storage.shared.images.provisioning import ImageError, list_images, make_disk


@pytest.fixture
def qemu() -> Qemu:
    try:
        found = find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    if found.img is None:
        pytest.skip("there is no qemu-img")
    return found


@pytest.fixture
def files(tmp_path):
    files = PoolDirectory(tmp_path / "pool")
    yield files
    files.close()


def make(
    qemu: Qemu, files: PoolDirectory, image: str, size_bytes: int = 0, *, must_boot: bool = True
) -> tuple[Path, list[str]]:
    said: list[str] = []
    target = files.path("vm-1")
    asyncio.run(
        make_disk(
            qemu, files.images, image, size_bytes, target, progress=said.append, lock=files.lock, must_boot=must_boot
        )
    )
    return target, said


def advertised(directory: Path) -> PoolRecord:
    return with_images(PoolRecord(name="pool", address=""), ImageScanner(directory).scan(inspect=False))


def qemu_img(qemu: Qemu, *arguments: str | Path) -> None:
    assert qemu.img is not None
    subprocess.run([qemu.img, *arguments], env=qemu.full_environment(), check=True, stdout=subprocess.DEVNULL)


def test_the_ticker_needs_no_file(qemu, files):
    disk, _ = make(qemu, files, "ticker")
    assert disk.read_bytes() == ticker.IMAGE.ljust(ticker.DISK_BYTES, b"\0")


def test_the_built_in_linux_comes_from_the_cache_unless_a_file_has_its_name(qemu, files, tmp_path, monkeypatch):
    (cached := tmp_path / "cached").write_bytes(b"built in".ljust(1024, b"\0"))
    monkeypatch.setattr(linux, "cached_image", lambda: cached)
    assert make(qemu, files, "linux", 2048)[0].read_bytes() == b"built in".ljust(2048, b"\0")
    assert advertised(files.images).min_memory_mib == {"linux": linux.MEMORY_MIB}
    stored(files.images, "linux.raw").write_bytes(ticker.IMAGE)
    assert make(qemu, files, "linux")[0].read_bytes() == ticker.IMAGE
    assert advertised(files.images).min_memory_mib == {}
    assert list_images(files.images) == advertised(files.images).images == ("ticker", "caller", "linux", "blank")


def test_a_linux_image_that_cannot_be_built_is_explained_and_not_retried_at_once(qemu, files, tmp_path, monkeypatch):
    monkeypatch.setattr(linux_image, "_last_failure", {})
    for cache in ("first", "second"):
        (tmp_path / cache).touch()  # A file cannot hold the cache.
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / cache))
        with pytest.raises(ImageError, match=r"cannot be built in .*/first/.*; set XDG_CACHE_HOME"):
            make(qemu, files, "linux")


@pytest.mark.parametrize("kind", ["raw", "qcow2"])
def test_an_image_becomes_a_raw_disk_of_the_requested_size(qemu, files, tmp_path, kind):
    source = tmp_path / "source"
    source.write_bytes(ticker.IMAGE + b"system" * 100_000)
    qemu_img(qemu, "convert", "-f", "raw", "-O", kind, source, stored(files.images, f"debian.{kind}"))
    assert list_images(files.images) == ("ticker", "caller", "linux", "blank", "debian")
    disk, said = make(qemu, files, "debian", 1 << 20)
    assert disk.read_bytes() == source.read_bytes().ljust(1 << 20, b"\0")
    assert said[0] == f"creating the disk from the image debian.{kind}: 0 %"
    assert [file.name for file in disk.parent.iterdir()] == ["vm-1.raw"]


def test_an_image_that_needs_other_files_is_refused(qemu, files, tmp_path):
    """Otherwise a crafted image would let a guest read any file on the storage server."""
    (tmp_path / "secret").write_bytes(bytes(1 << 20))
    image = stored(files.images, "trap.qcow2")
    qemu_img(qemu, "create", "-f", "qcow2", "-F", "raw", "-b", tmp_path / "secret", image)
    with pytest.raises(ImageError, match="needs other files"):
        make(qemu, files, "trap")
    image.unlink()
    qemu_img(qemu, "create", "-f", "qcow2", "-o", f"data_file={tmp_path / 'data'},data_file_raw=on", image, "1M")
    with pytest.raises(ImageError, match="needs other files"):
        make(qemu, files, "trap")


@pytest.mark.parametrize("name", ["nothing", "../secret", ".hidden", "/etc/passwd"])
def test_an_invalid_or_unknown_image_name_is_refused(qemu, files, name):
    with pytest.raises(ImageError, match="image"):
        make(qemu, files, name)


@pytest.mark.parametrize(
    ("ending", "kind"),
    [
        ("vmdk", "vmdk"),
        ("vmdk", "vmdk,subformat=streamOptimized"),
        ("vhdx", "vhdx"),
        ("vdi", "vdi"),
        ("vhd", "vpc,force_size=on"),
        ("vhd", "vpc,subformat=fixed,force_size=on"),
    ],
)
def test_images_of_other_hypervisors_are_converted(qemu, files, tmp_path, ending, kind):
    source = tmp_path / "source"
    source.write_bytes((ticker.IMAGE + b"system" * 100_000).ljust(4 << 20, b"\0"))
    kind, _, options = kind.partition(",")
    more = ["-o", options] if options else []
    qemu_img(qemu, "convert", "-f", "raw", "-O", kind, *more, source, stored(files.images, f"debian.{ending}"))
    assert list_images(files.images) == ("ticker", "caller", "linux", "blank", "debian")
    assert make(qemu, files, "debian")[0].read_bytes() == source.read_bytes()
    files.path("vm-1").unlink()
    assert make(qemu, files, "debian", 8 << 20)[0].stat().st_size == 8 << 20
    with pytest.raises(ImageError, match=r"'debian' needs a disk of 4\.0 MiB, not 1\.0 MiB"):
        make(qemu, files, "debian", 1 << 20)


@pytest.mark.parametrize("kind", ["monolithicFlat", "twoGbMaxExtentSparse", "twoGbMaxExtentFlat"])
def test_a_vmdk_with_external_extents_is_refused(qemu, files, kind):
    qemu_img(qemu, "create", "-f", "vmdk", "-o", f"subformat={kind}", stored(files.images, "trap.vmdk"), "1M")
    with pytest.raises(ImageError, match=r"trap\.vmdk needs other files"):
        make(qemu, files, "trap")


def test_a_vmdk_whose_embedded_descriptor_names_other_files_is_refused(qemu, files):
    """QEMU follows the descriptor behind a header that has no capacity."""
    header = b"KDMV" + struct.pack("<IIQQQQ", 1, 3, 0, 128, 1, 20)
    text = b'# Disk DescriptorFile\nversion=1\ncreateType="monolithicFlat"\nRW 8 FLAT "/etc/hostname" 0\n'
    stored(files.images, "trap.vmdk").write_bytes(header.ljust(512, b"\0") + text.ljust(1 << 16, b"\0"))
    with pytest.raises(ImageError, match="needs other files"):
        make(qemu, files, "trap")


def test_images_with_a_parent_are_refused(qemu, files, tmp_path):
    parent = tmp_path / "parent.vmdk"
    qemu_img(qemu, "create", "-f", "vmdk", parent, "1M")
    qemu_img(qemu, "create", "-f", "vmdk", "-F", "vmdk", "-b", parent, stored(files.images, "trap.vmdk"))
    with pytest.raises(ImageError, match="needs other files"):
        make(qemu, files, "trap")
    image = stored(files.images, "child.vhd")
    qemu_img(qemu, "create", "-f", "vpc", image, "4M")
    data = bytearray(image.read_bytes())
    data[60:64] = (4).to_bytes(4, "big")  # a differencing disk
    image.write_bytes(data)
    with pytest.raises(ImageError, match="needs other files"):
        make(qemu, files, "child")


@pytest.mark.parametrize("head", [b"vhdxfile", bytes(64) + b"\x7f\x10\xda\xbe", b"conectix" + bytes(52) + b"\0\0\0\3"])
def test_a_damaged_image_of_another_hypervisor_is_reported(qemu, files, head):
    stored(files.images, "broken").write_bytes(head + bytes(4096))
    with pytest.raises(ImageError, match="the image broken cannot be read: "):
        make(qemu, files, "broken")


def test_a_disk_smaller_than_its_image_is_refused(qemu, files):
    with pytest.raises(ImageError, match=r"'ticker' needs a disk of 512\.0 KiB, not 1\.0 KiB"):
        make(qemu, files, "ticker", 1024)


def test_a_damaged_image_leaves_nothing_behind(qemu, files):
    stored(files.images, "broken.qcow2").write_bytes(b"QFI\xfb" + bytes(200))
    with pytest.raises(ImageError, match=r"the image broken\.qcow2 cannot be read: "):
        make(qemu, files, "broken")
    with pytest.raises(ImageError, match=r"the image broken\.qcow2 cannot be copied: "):
        make(qemu, files, "broken", must_boot=False)
    assert list(files.path("x").parent.iterdir()) == []


def test_disk_metadata_is_replaced_in_place(files):
    for generation in (9, 10, 12345678):
        files.write_metadata("vm-1", DiskMetadata(vm="vm", uuid="1", generation=generation))
        assert files.read_metadata() == {"vm-1": DiskMetadata(vm="vm", uuid="1", generation=generation)}
        assert files.path("vm-1").with_suffix(".json").stat().st_size == 512


def test_a_metadata_write_to_a_full_drive_leaves_no_file(files, monkeypatch):
    """An empty metadata file would prevent the next start of the server."""

    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.fsync", full)
    with pytest.raises(OSError, match="No space left"):
        files.write_metadata("vm-1", DiskMetadata(vm="vm", uuid="1", generation=1))
    assert (files.read_metadata(), files.unreadable) == ({}, set())
    assert list(files.path("vm-1").parent.iterdir()) == []


def test_corrupt_disk_metadata_is_listed_as_unreadable(files):
    files.path("vm-1").with_suffix(".json").write_text("?")
    assert (files.read_metadata(), files.unreadable) == ({}, {"vm-1"})


def test_a_second_server_cannot_use_the_same_directory(files, monkeypatch):
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.files.directory._ENDING_S", 0.1)
    with pytest.raises(ConfigError, match="another storage server is using"):
        PoolDirectory(files.directory)


@pytest.mark.parametrize("name", ["../x", "a/b", "", ".x", "x" * 200])
def test_path_traversal_in_a_disk_name_is_refused(files, name):
    with pytest.raises(ConfigError):
        files.path(name)


def test_without_qemu_img_only_raw_and_built_in_images_work(qemu, files):
    stored(files.images, "windows.vhdx").write_bytes(b"vhdxfile")
    stored(files.images, "debian.raw").write_bytes(ticker.IMAGE)
    without = msgspec.structs.replace(qemu, img=None)
    with pytest.raises(ImageError, match="apt-get install qemu-utils"):
        make(without, files, "windows")
    assert make(without, files, "debian")[0].read_bytes() == ticker.IMAGE
    assert make(without, files, "ticker")[0].exists()


def test_an_image_of_a_whole_system_gets_more_memory_by_default(tmp_path):
    for name, size_bytes in (("debian.qcow2", 300 << 20), ("tiny.raw", 1 << 20)):
        with stored(tmp_path, name).open("wb") as file:
            file.truncate(size_bytes)
    assert advertised(tmp_path).default_memory_mib == {"debian": 1024, "linux": linux.MEMORY_MIB}
