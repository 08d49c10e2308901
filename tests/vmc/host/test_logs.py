"""Logs that never fill a disk, and never make their writer wait."""

import errno
import io
import os
import threading
from pathlib import Path

import pytest

from plasmacloud.base.nonblocking_log import NonBlockingLog
from plasmacloud.vmc.host.agent import console_log
from plasmacloud.vmc.host.agent.console_log import KEPT_BYTES
from plasmacloud.vmc.host.data_dir import DataDir
from support.wait import DEADLINE_S, wait_until


def test_a_console_log_keeps_its_newest_part_and_its_positions(tmp_path: Path) -> None:
    file = tmp_path / "web-1.console"
    lines = b"".join(b"%07d\n" % number for number in range(KEPT_BYTES))  # eight times as much as is kept
    with file.open("ab", buffering=0) as guest:
        guest.write(lines)
        console_log.trim(file)
        guest.write(b"more\n")
    assert file.stat().st_blocks * 512 < 2 * KEPT_BYTES
    position, data = console_log.read(file, 0, len(lines))
    assert data == (lines + b"more\n")[position:]
    assert len(data) == KEPT_BYTES
    start = console_log.line_start(file, len(lines) - 12)
    assert console_log.read(file, start) == (start, b"%07d\nmore\n" % (KEPT_BYTES - 1))


def test_a_read_past_the_end_of_the_log_restarts_at_its_beginning(tmp_path: Path) -> None:
    file = tmp_path / "web-1.console"
    assert console_log.read(file, 5) == (0, b"")
    file.write_bytes(b"boot\n")
    assert console_log.read(file, 99) == (0, b"boot\n")


def test_console_logs_of_removed_vms_are_deleted(tmp_path: Path) -> None:
    for name in ("web-1.console", "old-2.console", "web-1.g1.log"):
        (tmp_path / name).touch()
    console_log.tidy(tmp_path, {"web-1"})
    assert sorted(file.name for file in tmp_path.iterdir()) == ["web-1.console", "web-1.g1.log"]


def test_clearing_the_data_directory_keeps_only_console_logs(tmp_path: Path) -> None:
    data_dir = DataDir(tmp_path)
    for kind in ("console", "qmp", "ctl", "tty", "log", "seed"):
        (data_dir.vms / f"web-1.g1.{kind}").touch()
    data_dir.clear()
    assert [file.name for file in data_dir.vms.iterdir()] == ["web-1.g1.console"]


def test_writing_to_an_unread_log_does_not_block() -> None:
    read, write = os.pipe()
    with os.fdopen(read, "rb") as reader, os.fdopen(write, "w") as pipe:
        log = NonBlockingLog(pipe)
        for number in range(30_000):  # more than the pipe and the queue hold
            log.write(f"line {number:05d}\n")
        threading.Thread(target=log.close, args=(20.0,)).start()
        text = b""
        while b"log lines were dropped" not in text and b"line 29999" not in text:
            text += reader.read1(1 << 16)
        assert text.startswith(b"line 00000\n")


def test_a_log_whose_reader_is_gone_is_no_error() -> None:
    stream = io.StringIO()
    stream.close()
    log = NonBlockingLog(stream)
    log.write("anything\n")
    log.close()


class FileOnFullDisk(io.FileIO):
    is_full = True
    has_refused = False

    def write(self, data):
        if self.is_full:
            self.has_refused = True
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(data)


@pytest.mark.parametrize("count", [1, 3000], ids=["one-line", "more-than-a-buffer"])
@pytest.mark.parametrize("line_buffering", [False, True])
def test_lines_that_a_disk_refused_are_written_when_it_recovers(tmp_path, count, line_buffering):
    path, lines = tmp_path / "log", [f"line {number}\n" for number in range(count)]
    with FileOnFullDisk(path, "w") as file:
        log = NonBlockingLog(io.TextIOWrapper(io.BufferedWriter(file), line_buffering=line_buffering), wait_s=0.1)
        for line in lines:
            log.write(line)
        wait_until(lambda: file.has_refused)
        file.is_full = False
        wait_until(lambda: path.read_text() == "".join(lines))
        log.close(DEADLINE_S)


def test_closing_a_log_does_not_wait_for_its_disk_to_recover(tmp_path):
    with FileOnFullDisk(tmp_path / "log", "w") as file:
        log = NonBlockingLog(io.TextIOWrapper(io.BufferedWriter(file)))
        log.write("line\n")
        wait_until(lambda: file.has_refused)
        log.close(DEADLINE_S)
        assert not log._thread.is_alive()
