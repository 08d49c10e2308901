"""The parts of the Linux guest that need no download: console parser, cache, initrd and boot sector."""

import lzma
import re
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.guests import linux
from plasmacloud.guests.linux import Boot, Commit, cache, parse_console
from plasmacloud.guests.linux.builder import DISK_FILE
from plasmacloud.guests.linux.initrd import load_order
from plasmacloud.guests.linux.packages import parse_dependencies
from plasmacloud.guests.linux.recipes import DATABASE_GUEST

CONSOLE = (
    b"BOOT 2 found transaction 417 of boot 1.\r\nCOMMIT 418 in boot 2.\r\n[ 3.1] noise\r\nCOMMIT 419 in boot 2.\r\n"
)
RECORDS = [Boot(2, 417, 1), Commit(418, 2), Commit(419, 2)]


@pytest.fixture
def guests(tmp_path, monkeypatch) -> Path:
    """An empty cache."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "plasmacloud" / "guests"


def test_a_line_that_is_cut_anywhere_yields_no_record_and_hides_none():
    assert parse_console(CONSOLE) == RECORDS
    for length in range(len(CONSOLE)):
        complete = parse_console(CONSOLE[: CONSOLE.rfind(b"\n", 0, length) + 1])
        assert parse_console(CONSOLE[:length]) == complete == RECORDS[: len(complete)]
        assert parse_console(CONSOLE[:length] + CONSOLE) == complete + RECORDS


def test_concurrent_callers_share_one_build_and_another_recipe_gets_its_own(guests, monkeypatch):
    waiting = threading.Event()
    builds = []

    def build(recipe, _work, output, _progress):
        builds.append(recipe.init)
        (output / DISK_FILE).write_text(recipe.init)
        assert waiting.wait(60)
        assert linux.cached_image(recipe) is None, "an unfinished image is invisible"

    monkeypatch.setattr(cache, "build", build)
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(linux.ensure_image, [lambda _: waiting.set()] * 2)
    other = linux.ensure_image(recipe=msgspec.structs.replace(DATABASE_GUEST, init="other"))
    assert first == second == linux.ensure_image() != other
    assert builds == [first.read_text(), other.read_text()] == [DATABASE_GUEST.init, "other"]


def test_an_interrupted_build_leaves_nothing(guests, monkeypatch):
    def build(_recipe, _work, output, _progress):
        (output / DISK_FILE).write_bytes(b"half")
        raise KeyboardInterrupt

    monkeypatch.setattr(cache, "build", build)
    with pytest.raises(KeyboardInterrupt):
        linux.ensure_image()
    assert [path.name for path in guests.iterdir()] == ["lock"]


def test_a_machine_without_apt_gets_an_error_with_a_hint(guests, monkeypatch):
    monkeypatch.setenv("PATH", "/nonexistent")
    with pytest.raises(ConfigError, match="cannot be built: this machine is not a Debian system") as raised:
        linux.ensure_image()
    assert "plasma image import FILE --as linux" in (raised.value.hint or "")
    assert [path.name for path in guests.iterdir()] == ["lock"]


def test_only_libraries_and_kernels_are_followed_as_dependencies():
    listing = (
        "e2fsprogs\n  PreDepends: libext2fs2t64\n  Depends: logsave\n"
        "sqlite3\n  Depends: <libreadline8>\n    libreadline8t64\n  Depends: zlib1g\n"
        "linux-image-cloud-amd64\n  Depends: linux-image-6.12.1-cloud-amd64\nzlib1g\n"
    )
    assert parse_dependencies(listing) == {
        "e2fsprogs": ["libext2fs2t64"],
        "sqlite3": ["libreadline8t64", "zlib1g"],
        "linux-image-cloud-amd64": ["linux-image-6.12.1-cloud-amd64"],
        "zlib1g": [],
    }


def test_modules_are_decompressed_and_follow_their_dependencies(tmp_path):
    modules = tmp_path / "usr/lib/modules/6.12"
    modules.mkdir(parents=True)
    (modules / "modules.builtin").write_text("kernel/drivers/virtio/virtio.ko\n")
    (modules / "virtio_net.ko.xz").write_bytes(lzma.compress(b"net\0depends=virtio,net-failover\0"))
    (modules / "net-failover.ko").write_bytes(b"failover\0depends=\0")
    assert list(load_order(tmp_path, ["virtio", "virtio_net"]).items()) == [
        ("net_failover", b"failover\0depends=\0"),
        ("virtio_net", b"net\0depends=virtio,net-failover\0"),
    ]
    with pytest.raises(ConfigError, match="no usable module button"):
        load_order(tmp_path, ["button"])


def test_a_sparse_copy_has_the_same_bytes_and_no_blocks_for_zeros(tmp_path):
    data = b"head" + bytes(4 << 20) + b"middle" + bytes(4 << 20)
    (tmp_path / "source").write_bytes(data)
    copy_sparse(tmp_path / "source", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == data
    assert (tmp_path / "copy").stat().st_blocks * 512 < 1 << 20
    copy_sparse(tmp_path / "source", tmp_path / "part", source_offset=2, target_offset=3, length=5)
    assert (tmp_path / "part").read_bytes() == b"\0\0\0ad\0\0\0"


def test_the_boot_sector_is_what_its_source_assembles_to(tmp_path):
    if not shutil.which("as") or "elf_i386" not in subprocess.getoutput("ld -V"):
        pytest.skip("there is no assembler for x86 here (binutils)")
    subprocess.run(
        ["as", "--32", "-o", "loader.o", Path(linux.__file__).with_name("loader.s")], cwd=tmp_path, check=True
    )
    link = ["ld", "-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary", "-o", "loader.bin", "loader.o"]
    subprocess.run(link, cwd=tmp_path, check=True)
    assert (tmp_path / "loader.bin").read_bytes() == DATABASE_GUEST.loader


def test_a_measurement_starts_without_the_database_that_a_crash_left_behind(tmp_path: Path) -> None:
    for name in ("sample.db", "sample.db-wal", "other.db"):
        (tmp_path / name).touch()
    (function,) = re.findall(r"(?ms)^measure\(\).*?^}", DATABASE_GUEST.init)
    relative = re.sub(r"(?<=[ >=])/(\w+/)?", "./", function)
    stubs = "head() { :; }; blkdiscard() { :; }; timed() { echo *.db*; exit; }"

    listing = subprocess.check_output(["sh", "-c", f"{relative}\n{stubs}\nmeasure"], cwd=tmp_path, timeout=60)

    assert listing == b"other.db\n"
