"""A real appliance reads each supported file system from one backup. All tests share its boot."""

import asyncio
import contextlib
import os
import random
import shutil
import struct
import subprocess
from pathlib import Path

import pytest
from simulated_disk import Disk

from plasmacloud.backup.files.appliance_image import ensure_appliance, find_recipe
from plasmacloud.backup.files.browser import browsing
from plasmacloud.backup.files.entries import PAGE_ENTRIES, NoSuchPath, Unreadable, split_path
from plasmacloud.backup.files.extraction import extract
from plasmacloud.backup.files.streams import as_content
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process_tree import family, relations
from plasmacloud.vmc.qemu_programs import TOOL_USER
from plasmacloud.vmc.sandbox import can_become
from plasmacloud.vmc.storage.shared.images.volume_io import FileSource

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

MIB = 1 << 20
REPORT, DOOMED = random.Random(1).randbytes(2 * MIB + 4321), random.Random(2).randbytes(3 * MIB)
ODD_NAME = b"caf\xe9 \\ \n"
PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"

_MAKE_DISKS = f"""
truncate -s 300M xfs; truncate -s 128M btrfs; truncate -s 8M ntfs; truncate -s 20M luks
printf '/dev/null\\n0 0\\nd--755 0 0\\nreport ---644 0 0 files/report\\n$\\n' > proto
mkfs.xfs -q -p proto xfs
mkdir one; cp files/report one; mkfs.btrfs -q --rootdir one btrfs
mkntfs -q -F -f ntfs; ntfscp -q ntfs files/report report
echo secret | cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --disable-locks luks
mke2fs -q -t ext4 -b 4096 -N {2 * PAGE_ENTRIES} -d files ext4 24M
cp ext4 later; echo synced > late; debugfs -w -R 'write late late' later
"""


def run(script, directory):
    subprocess.run(["sh", "-ec", script], cwd=directory, env={"PATH": PATH}, check=True, timeout=300)


def make_disks(directory):
    """Return the images by volume. The root disk has an ext4 partition whose file ``late`` is only in the journal."""
    files = directory / "files"
    for name in ("mixed", "many", "empty"):
        (files / name).mkdir(parents=True)
    (files / "report").write_bytes(REPORT)
    (files / "mixed/doomed").write_bytes(DOOMED)
    (files / "mixed" / os.fsdecode(ODD_NAME)).write_bytes(b"odd")
    (files / "mixed/link").symlink_to("/etc")
    os.mkfifo(files / "mixed/fifo")
    for number in range(PAGE_ENTRIES + 1):
        (files / f"many/{number:04}").touch()
    run(_MAKE_DISKS, directory)
    before, after = ((directory / name).read_bytes() for name in ("ext4", "later"))
    changed = {at // 4096: after[at : at + 4096] for at in range(4096, len(after), 4096)}
    changed = {number: block for number, block in changed.items() if not before.startswith(block, number * 4096)}
    (directory / "blocks").write_bytes(b"".join(changed.values()))
    (directory / "commands").write_text(f"jo\njw -b {','.join(map(str, changed))} blocks\njc\n")
    run("debugfs -w -f commands ext4", directory)
    table = struct.pack("<B3xB3xII", 0, 0x83, MIB // 512, len(before) // 512).ljust(64, b"\0")
    (directory / "root").write_bytes(
        (bytes(446) + table + b"\x55\xaa").ljust(MIB, b"\0") + (directory / "ext4").read_bytes()
    )
    return {"": directory / "root"} | {name: directory / name for name in ("xfs", "btrfs", "ntfs", "luks")}


class Images(Disk):
    def __init__(self, folder, paths):
        super().__init__(folder, 0)
        source = FileSource(paths)
        self.sizes, self.incremental, self.extents, self.read = source.sizes, set(), source.extents, source.read


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    """Yield a function that runs a coroutine, and the browser of a backup with a damaged frame in one file."""
    try:
        find_recipe()
    except ConfigError as error:
        pytest.skip(f"{error}; {error.hint}")
    if shutil.which("mkfs.xfs", path=PATH) is None:
        pytest.skip("xfsprogs is not installed")
    directory = tmp_path_factory.mktemp("files")
    source = Images(directory / "nas", make_disks(directory))
    taken, needle = source.back_up(key=None), DOOMED[MIB + MIB // 2 :][:32]
    (chunk,) = [each for each in directory.glob("nas/chunks/*/*") if needle in each.read_bytes()]
    chunk.write_bytes(chunk.read_bytes().replace(needle, bytes(32)))
    with asyncio.Runner() as runner:
        stack = contextlib.AsyncExitStack()
        browser = runner.run(stack.enter_async_context(browsing(source.place, taken, None, source.below)))
        try:
            yield runner.run, browser
        finally:
            runner.run(stack.aclose())


async def content(browser, path):
    return b"".join([part async for part in as_content(browser.fetch(split_path(path)))])


@pytest.mark.parametrize("top", ["root.part1", "xfs", "btrfs", "ntfs"])
def test_a_file_comes_back_identical(backup, top):
    wait, browser = backup
    assert wait(content(browser, f"/{top}/report")) == REPORT


def test_a_file_that_is_only_in_the_journal_is_found(backup):
    wait, browser = backup
    assert wait(content(browser, "/root.part1/late")) == b"synced\n"


def test_an_encrypted_volume_is_listed_with_the_cause(backup):
    wait, browser = backup
    listed = {each.name: each.file_system for each in wait(browser.listing([])).entries}
    assert listed == {"root.part1": "ext4", "xfs": "xfs", "btrfs": "btrfs", "ntfs": "ntfs", "luks": "crypto_LUKS"}
    with pytest.raises(Unreadable, match="encrypted with LUKS"):
        wait(browser.listing([b"luks"]))


def test_directories_are_listed_in_pages_and_links_are_not_followed(backup):
    wait, browser = backup
    first = wait(browser.listing(many := split_path("/root.part1/many")))
    second = wait(browser.listing(many, first.entries[-1].name.encode()))
    assert [each.name for each in first.entries + second.entries] == [f"{it:04}" for it in range(PAGE_ENTRIES + 1)]
    assert (first.more, second.more, wait(browser.listing(split_path("/root.part1/empty"))).entries) == (
        True,
        False,
        [],
    )
    for path, problem in {
        "mixed/link/passwd": "symbolic link to /etc",
        "absent": "has no",
        "report/a": "not a",
    }.items():
        with pytest.raises(NoSuchPath, match=problem):
            wait(browser.listing(split_path(f"/root.part1/{path}")))


def test_a_damaged_chunk_fails_only_the_file_that_needs_it(backup, tmp_path):
    wait, browser = backup
    said = []
    result = wait(extract(browser.fetch(split_path("/root.part1/mixed")), tmp_path, said.append))
    assert (result.files, result.failed, result.skipped) == (1, 1, 1)
    assert said[0].startswith("NOT fetched: mixed/doomed: the backup is damaged: the chunk")
    assert sorted(os.listdir(bytes(tmp_path / "mixed"))) == [ODD_NAME, b"link"]
    assert os.readlink(tmp_path / "mixed/link") == "/etc"
    assert browser.is_usable
    assert wait(content(browser, r"/root.part1/mixed/caf\xe9 \x5c \x0a")) == b"odd"


@pytest.mark.usefixtures("backup")
def test_an_appliance_that_is_up_to_date_is_not_built_again():
    first, second = ((asyncio.run(ensure_appliance()).directory / "root").stat().st_mtime_ns for _ in range(2))
    assert first == second


def test_qemu_is_confined_and_has_no_files_left(backup):
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in family(os.getpid(), relations())}
    (qemu,) = [pid for pid, command in commands.items() if b"/plasma-files-" in command and b"qemu-system" in command]
    status = dict(line.split(":", 1) for line in Path(f"/proc/{qemu}/status").read_text().splitlines())
    user = int(status["Uid"].split()[0])
    assert user > TOOL_USER if can_become(TOOL_USER) else user == os.getuid()
    assert (int(status["CapEff"], 16), int(status["NoNewPrivs"]), int(status["Seccomp"])) == (0, 1, 2)
    assert list(Path(f"/proc/{qemu}/cwd").iterdir()) == []
