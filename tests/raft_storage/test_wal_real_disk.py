"""The log in real processes on a real disk: file size limits, kill -9, and a locked directory."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from log_model import ALL, IDENTITY

from plasmacloud.raft_storage.disk import OsDisk
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_errors import DirectoryInUse
from support.wait import DEADLINE_S

PRELUDE = """
import asyncio, os, resource, signal, sys
from pathlib import Path
from plasmacloud.raft_storage.entry import EntryKind, HardState
from plasmacloud.raft_storage.entry_codec import make_entry
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_format import Identity
directory = Path(sys.argv[1])
wal = Wal.open(directory, identity=Identity(0xC1, 7), segment_bytes=65536)
def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())
"""

APPEND_FOR_EVER = (
    PRELUDE
    + """
async def main():
    index = wal.last_index()
    say("open", index)
    while True:
        for _ in range(20):
            index += 1
            entry = make_entry(1, index, EntryKind.COMMANDS, b"%d " % index * (index % 50))
            wal.append(HardState(1, 0, index - 1), [entry], lambda i=index: say("ack", i))
        if wal.durable_index > wal.log_mark.index + 200:
            wal.mark(wal.durable_index - 50, 1, b"conf", keep=20)
        await asyncio.sleep(0)
asyncio.run(main())
"""
)

APPEND_BEYOND_THE_LIMIT = (
    PRELUDE
    + """
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
async def main():
    wal.append_blocking(None, [make_entry(1, 1, EntryKind.COMMANDS, b"small")])
    say("ack", 1)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    written = asyncio.Event()
    wal.append(None, [make_entry(1, 2, EntryKind.COMMANDS, bytes(200_000))], written.set)
    while wal.space_problem is None:
        await asyncio.sleep(0.01)
    say("waits", type(wal.space_problem).__name__)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    await written.wait()
    say("ack", 2)
asyncio.run(main())
"""
)


def start(program: str, directory: Path) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", program, str(directory)], stdout=subprocess.PIPE, text=True)


def test_appends_wait_at_a_file_size_limit_and_resume_when_it_is_lifted(tmp_path: Path) -> None:
    process = start(APPEND_BEYOND_THE_LIMIT, tmp_path)
    lines = process.communicate(timeout=DEADLINE_S)[0].splitlines()
    assert (process.returncode, lines) == (0, ["ack 1", "waits NoSegment", "ack 2"])
    wal = Wal.open(tmp_path, identity=IDENTITY, segment_bytes=65536)
    assert [len(e.data) for e in wal.entries(1, wal.last_index() + 1, ALL)] == [5, 200_000]
    wal.close()


def test_acknowledged_entries_survive_kill_9_again_and_again(tmp_path: Path) -> None:
    acknowledged = 0
    for round_number in range(6):
        process = start(APPEND_FOR_EVER, tmp_path)
        assert process.stdout is not None
        opened = int(process.stdout.readline().split()[1])
        assert opened >= acknowledged
        for _ in range(200 + 300 * round_number):
            acknowledged = int(process.stdout.readline().split()[1])
        process.send_signal(signal.SIGKILL)
        for line in process.stdout:
            if line.endswith("\n"):
                acknowledged = int(line.split()[1])
        assert process.wait(DEADLINE_S) == -signal.SIGKILL
        process.stdout.close()
    wal = Wal.open(tmp_path, identity=IDENTITY, segment_bytes=65536)
    assert wal.last_index() >= acknowledged > 1000
    assert wal.hard_state.commit >= acknowledged - 1
    for e in wal.entries(wal.first_index(), wal.last_index() + 1, ALL):
        assert e.data == b"%d " % e.index * (e.index % 50)
    wal.close()


def test_a_directory_held_by_a_living_process_is_refused_and_free_after_its_death(tmp_path: Path) -> None:
    process = start(APPEND_FOR_EVER, tmp_path)
    assert process.stdout is not None
    process.stdout.readline()
    with pytest.raises(DirectoryInUse, match=f"process {process.pid}"):
        Wal.open(tmp_path, identity=IDENTITY, segment_bytes=65536)
    os.kill(process.pid, signal.SIGKILL)
    process.communicate(timeout=DEADLINE_S)
    Wal.open(tmp_path, identity=IDENTITY, segment_bytes=65536).close()


def test_durable_writes_fall_back_to_fdatasync_without_rwf_dsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Portable builds are made on systems without ``pwritev2``, and have no ``os.RWF_DSYNC``."""
    synced: list[int] = []
    fdatasync = os.fdatasync
    monkeypatch.setattr("plasmacloud.raft_storage.disk._RWF_DSYNC", 0)
    monkeypatch.setattr(os, "fdatasync", lambda fd: (synced.append(fd), fdatasync(fd)))
    file = OsDisk().create(tmp_path / "file")
    assert file.write_durably([b"ab", b"c"], 2) == 3
    assert len(synced) == 1
    assert (tmp_path / "file").read_bytes() == b"\0\0abc"
    file.close()
