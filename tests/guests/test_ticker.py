"""The guest that counts on its disk: its source, the layout of its disk, and the judge of its log."""

import shutil
import struct
import subprocess
from pathlib import Path

import pytest

from plasmacloud.guests import scribe, ticker
from plasmacloud.guests.ticker import Tick, TickLog, find_flaws, read_log


@pytest.mark.parametrize(
    ("name", "image"), [("ticker", ticker.IMAGE), ("scribe", scribe.BOOT_SECTOR)], ids=["ticker", "scribe"]
)
def test_the_image_is_what_its_source_assembles_to(tmp_path, name, image):
    if not shutil.which("as") or not shutil.which("ld"):
        pytest.skip("no assembler here (binutils)")
    if "elf_i386" not in subprocess.run(["ld", "-V"], capture_output=True, text=True, check=True).stdout:
        pytest.skip("the assembler here makes no code for a PC")
    source = Path(ticker.__file__).with_name(f"{name}.s")
    subprocess.run(["as", "--32", "-o", tmp_path / "guest.o", source], check=True)
    link = ["ld", "-m", "elf_i386", "-Ttext", "0x7C00", "--oformat", "binary"]
    subprocess.run([*link, "-o", tmp_path / "guest.bin", tmp_path / "guest.o"], check=True)
    assert (tmp_path / "guest.bin").read_bytes() == image


def test_the_image_is_a_boot_sector():
    assert len(ticker.IMAGE) == 512
    assert ticker.IMAGE[-2:] == b"\x55\xaa"


def sector(counter: int, boot: int, *, foreign: int = 0) -> bytes:
    words = [ticker.MAGIC, counter, boot, 1000 + counter]
    check = words[0] ^ words[1] ^ words[2] ^ words[3] ^ foreign
    return struct.pack("<6I", *words, check, foreign).ljust(512, b"\0")


def disk(ticks: list[tuple[int, int]], state: bytes) -> bytes:
    """Return a disk whose ring has these (counter, boot) pairs, written in this order."""
    image = bytearray(ticker.DISK_BYTES)
    image[512:1024] = state
    for counter, boot in ticks:
        at = (16 + counter % 1008) * 512
        image[at : at + 512] = sector(counter, boot)
    return bytes(image)


def test_an_empty_disk_has_no_log_and_no_flaw():
    log = read_log(bytes(ticker.DISK_BYTES))
    assert log == TickLog(None)
    assert find_flaws(log) == ()


def test_the_log_is_in_tick_order_after_the_ring_wraps():
    log = read_log(disk([(n, 1) for n in range(1, 3001)], sector(3000, 1)))
    assert [tick.counter for tick in log.ring] == list(range(1993, 3001))
    assert log.state == Tick(3000, 1, 4000)
    assert find_flaws(log) == ()


def test_a_guest_that_resumes_after_a_power_cut_leaves_no_flaw():
    before = disk([(1, 1), (2, 1), (3, 1)], sector(2, 1))  # power was lost between ring and state
    assert find_flaws(read_log(before)) == ()
    after = disk([(1, 1), (2, 1), (3, 1), (3, 2), (4, 2)], sector(4, 2))  # so tick 3 is written again
    assert find_flaws(read_log(after), acknowledged=[Tick(2, 1), Tick(4, 2)]) == ()


@pytest.mark.parametrize(
    ("ticks", "state", "flaw"),
    [
        pytest.param([(1, 1), (3, 1)], sector(3, 1), "tick 2 is missing", id="hole"),
        pytest.param([(1, 1), (2, 2), (3, 1)], sector(3, 2), "two copies ran", id="older boot behind a newer one"),
        pytest.param([(1, 1), (2, 2)], sector(2, 1), "two copies ran", id="older boot wrote the state last"),
        pytest.param([(1, 1), (2, 1)], sector(2, 1, foreign=1), "another copy had written", id="seen by the guest"),
        pytest.param([(1, 1), (2, 1)], sector(5, 1), "the state is at tick 5, the ring at 2", id="ring lost"),
        pytest.param([(1, 1), (2, 1), (3, 1)], sector(1, 1), "the state is at tick 1, the ring at 3", id="state lost"),
        pytest.param([(1, 1)], bytes(512), "no state", id="no state"),
        pytest.param([(1, 1)], b"\1" * 512, "sector 1 is damaged", id="damaged"),
    ],
)
def test_each_kind_of_log_corruption_is_reported(ticks, state, flaw):
    assert any(flaw in found for found in find_flaws(read_log(disk(ticks, state))))


def test_an_acknowledged_tick_that_was_rewritten_by_a_later_boot_is_lost():
    log = read_log(disk([(1, 1), (2, 2), (3, 2)], sector(3, 2)))  # boot 1 had printed tick 2
    assert find_flaws(log) == ()
    assert find_flaws(log, [Tick(2, 1)]) == ("tick 2 of boot 1 was acknowledged and is lost",)
    assert find_flaws(log, [Tick(4, 2)]) == ("tick 4 of boot 2 was acknowledged and is lost",)
