"""Power cuts: real programs change files under the supervisor, and exactly their unsynced changes are dropped."""

import asyncio
import os
import sys
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.engine.power_cut_totals import short_summary, summary, total_power_cuts
from plasmacloud.sandbox.disks import power_cuts
from plasmacloud.sandbox.disks.launch import call_numbers
from plasmacloud.sandbox.disks.power_cuts import PowerCuts, describe
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.sandbox.disks.syncs import syncs_problem
from plasmacloud.sandbox.disks.undo_log import Ranges, UndoLog
from plasmacloud.verify.events import FaultInjected, UnsyncedDropped
from support.wait import DEADLINE_S

OLD = b"0123456789"
PRELUDE = """
import ctypes, mmap, os, socket, sys, threading
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
def file(name, flags=0):
    return os.open(name, os.O_RDWR | os.O_CREAT | flags)
def map_read_only(fd):
    return ctypes.c_void_p(libc.mmap(None, ctypes.c_size_t(10), mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_long(0)))
source = os.open("../source", os.O_RDONLY)
"""
CHANGES = {
    # What a program does to the file ``name``, which holds OLD and is open as ``fd``, and the contents afterwards.
    "write": ("os.lseek(fd, 2, 0); os.write(fd, b'ab')", b"01ab456789"),
    "append": ("os.write(file(name, os.O_APPEND), b'ab')", OLD + b"ab"),
    "writev": ("os.writev(fd, [b'a', b'bc'])", b"abc3456789"),
    "pwrite": ("os.pwrite(fd, b'abcd', 8)", b"01234567abcd"),
    "pwritev": ("os.pwritev(fd, [b'a', b'b'], 4)", b"0123ab6789"),
    "pwritev2": ("os.pwritev(fd, [b'ab'], 0, os.RWF_APPEND)", OLD + b"ab"),
    "overlapping": ("os.pwrite(fd, b'aaaa', 1); os.pwrite(fd, b'bbbb', 3)", b"0aabbbb789"),
    "shrink": ("os.ftruncate(fd, 3)", b"012"),
    "shrink-and-grow": ("os.ftruncate(fd, 3); os.ftruncate(fd, 5)", b"012\0\0"),
    "truncate": ("os.truncate(name, 4)", b"0123"),
    "o-trunc": ("os.write(file(name, os.O_TRUNC), b'ab')", b"ab"),
    "o-trunc-absolute": ("file(os.path.abspath(name), os.O_TRUNC)", b""),
    "allocate": ("os.posix_fallocate(fd, 0, 12)", OLD + b"\0\0"),
    "punch": ("assert libc.fallocate(fd, 3, ctypes.c_long(1), ctypes.c_long(2)) == 0", b"0\0\x003456789"),
    "sendfile": ("os.sendfile(fd, source, 0, 2)", b"xy23456789"),
    "copy-file-range": ("os.copy_file_range(source, fd, 3, 0, 5)", b"01234xyz89"),
    "splice": ("r, w = os.pipe(); os.write(w, b'ab'); os.splice(r, fd, 2, offset_dst=7)", b"0123456ab9"),
    "child": ("os.system(f'printf ab >> {name}')", OLD + b"ab"),
    "mapped-read-only": ("map_read_only(fd); os.write(fd, b'a')", b"a123456789"),
}
SYNCS = {
    "fsync": "os.write(fd, b'a'); os.fsync(fd)",
    "fdatasync": "os.write(fd, b'a'); os.fdatasync(fd)",
    "other-descriptor": "os.write(fd, b'a'); os.fsync(os.open(name, os.O_RDONLY))",
    "o-sync": "os.write(file(name, os.O_SYNC), b'a')",
    "o-dsync": "os.write(file(name, os.O_DSYNC), b'a')",
    "rwf-dsync": "os.pwritev(fd, [b'a'], 0, os.RWF_DSYNC)",
    "msync": "at = map_read_only(fd); os.write(fd, b'a'); assert libc.msync(at, 10, 4) == 0",
}


def cut(folder: Path, *programs: str, io_uring: bool = False) -> Dropped:
    """Run the programs one after the other as one node in ``folder``/data, then cut the power of that node."""
    data = folder / "data"
    data.mkdir(exist_ok=True)
    (folder / "source").write_bytes(b"xyz")

    async def life() -> Dropped:
        cuts = PowerCuts(folder)
        cuts.enable()
        try:
            for text in programs:
                argv = [*cuts.inside("n1", data, io_uring=io_uring), sys.executable, "-c", PRELUDE + text]
                node = ManagedProcess("n1", argv, log_path=folder / "log", cwd=data, pass_fds=cuts.pass_fds)
                node.start()
                try:
                    assert await node.wait_async(DEADLINE_S) == 0, node.log_path.read_text()
                finally:
                    node.kill()
            return await cuts.drop_unsynced("n1")
        finally:
            cuts.close()

    return asyncio.run(life())


def without_names(dropped):
    return msgspec.structs.replace(dropped, rolled_back=())


@pytest.fixture
def data(tmp_path: Path) -> Path:
    if problem := syncs_problem():
        pytest.skip(problem)
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


def on_files(data: Path, statements: dict[str, str]) -> str:
    """Create a file for each statement, and return the program that applies each statement to its file."""
    for name in statements:
        (data / name).write_bytes(OLD)
    return "\n".join(f"name = {name!r}; fd = file(name); {statement}" for name, statement in statements.items())


def contents(data: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in data.iterdir()}


def test_every_kind_of_change_is_dropped_unless_it_was_synced(data: Path) -> None:
    unsynced = {name: change for name, (change, _) in CHANGES.items()}
    synced = {f"{name}.synced": f"{change}; os.fsync(fd)" for name, change in unsynced.items()}
    dropped = cut(data.parent, on_files(data, unsynced | synced))
    kept = {f"{name}.synced": new for name, (_, new) in CHANGES.items()}
    assert contents(data) == dict.fromkeys(CHANGES, OLD) | kept
    assert (dropped.files, dropped.untracked, dropped.problem) == (len(CHANGES), (), "")


def test_every_kind_of_sync_keeps_what_came_before_it_and_nothing_after_it(data: Path) -> None:
    statements = {name: f"{sync}; os.pwrite(fd, b'late', 8)" for name, sync in SYNCS.items()}
    assert without_names(cut(data.parent, on_files(data, statements))) == Dropped(4 * len(SYNCS), len(SYNCS))
    assert contents(data) == dict.fromkeys(SYNCS, b"a123456789")


def test_syncfs_keeps_all_files(data: Path) -> None:
    """The descriptor is on /proc, so that the test does not wait for the machine's real disk."""
    statements = {"one": "os.write(fd, b'a')", "two": "os.write(fd, b'a'); libc.syncfs(os.open('/proc', 0))"}
    assert cut(data.parent, on_files(data, statements)) == Dropped()
    assert contents(data) == dict.fromkeys(statements, b"a123456789")


def test_directory_operations_are_kept_and_the_log_follows_the_file(data: Path) -> None:
    statements = {
        "renamed": "os.write(fd, b'a'); os.fchmod(fd, 0o444); os.rename(name, 'new-name')",
        "deleted": "os.write(fd, b'abc'); os.unlink(name)",
        "replaced": "os.write(file('temporary'), b'ab'); os.rename('temporary', name); os.fsync(os.open('.', 0))",
    }
    assert without_names(cut(data.parent, on_files(data, statements))) == Dropped(3, 2)
    assert contents(data) == {"new-name": OLD, "replaced": b""}
    assert (data / "new-name").stat().st_mode & 0o777 == 0o444


def test_unsynced_writes_outlive_a_restart_of_the_process_but_not_the_power_cut(data: Path) -> None:
    first = on_files(data, {"forgotten": "os.write(fd, b'a')", "recovered": "os.write(fd, b'a')"})
    assert without_names(cut(data.parent, first, "os.fsync(file('recovered'))")) == Dropped(1, 1)
    assert contents(data) == {"forgotten": OLD, "recovered": b"a123456789"}


def test_files_elsewhere_are_left_alone_and_the_report_says_that_no_write_was_seen(data: Path) -> None:
    dropped = cut(
        data.parent, "os.write(file('../data-2'), b'a'); a, b = socket.socketpair(); os.write(a.fileno(), b'a')"
    )
    assert (data.parent / "data-2").read_bytes() == b"a"
    assert describe(dropped) == "only processes were killed: the lab saw no write below the node's data directory"


def test_files_with_writable_mappings_are_left_alone_and_named(data: Path) -> None:
    statements = {
        "mapped": "os.write(fd, b'a'); mmap.mmap(fd, 10)[1] = 98; os.pwrite(fd, b'c', 2)",
        "protected": "os.write(fd, b'abc'); assert libc.mprotect(map_read_only(fd), 10, 3) == 0",
        "private": "mmap.mmap(fd, 10, flags=mmap.MAP_PRIVATE); os.write(fd, b'a')",
    }
    dropped = cut(data.parent, on_files(data, statements))
    assert contents(data) == {"mapped": b"abc3456789", "protected": b"abc3456789", "private": OLD}
    assert describe(dropped).endswith("processes were killed for mapped (memory-mapped), protected (memory-mapped)")
    assert dropped.gap.startswith("the lab could not track mapped (memory-mapped); turn")


def test_shared_memory_files_leave_no_gap_in_the_tracking(data: Path) -> None:
    (data / "pg_dynshmem").mkdir()
    names = ("lock.mdb", "db-shm", "pg_dynshmem/mmap.17")
    dropped = cut(data.parent, on_files(data, dict.fromkeys(names, "mmap.mmap(fd, 10)")))
    assert (len(dropped.untracked), dropped.gap) == (3, "")


@pytest.mark.parametrize(("call", "named"), [("io_uring_setup", "io_uring"), ("io_submit", "Linux AIO")])
def test_asynchronous_io_leaves_all_files_alone(data: Path, call: str, named: str) -> None:
    number = call_numbers(os.uname().machine)[call]
    text = on_files(data, {"file": f"os.write(fd, b'a'); libc.syscall({number}, 0, 0, 0); os.write(fd, b'b')"})
    dropped = cut(data.parent, text, io_uring=True)
    assert describe(dropped).startswith(f"only processes were killed: the node uses {named}")
    assert dropped.gap.startswith(f"{dropped.problem}; turn")
    assert contents(data) == {"file": b"ab23456789"}


def test_a_program_that_is_refused_io_uring_is_tracked(data: Path) -> None:
    number = call_numbers(os.uname().machine)["io_uring_setup"]
    refused = f"libc.syscall({number}, 0, 0); assert os.strerror(ctypes.get_errno()) == 'Function not implemented'"
    assert without_names(cut(data.parent, on_files(data, {"file": f"{refused}; os.write(fd, b'a')"}))) == Dropped(1, 1)


def test_durable_writes_survive_whatever_other_threads_do_to_the_same_file(data: Path) -> None:
    """Two threads append durably, each in its own way, while a third one keeps appending without a sync."""
    text = """
plain, durable = file("log", os.O_APPEND), file("log", os.O_APPEND | os.O_DSYNC)
def by_fsync():
    for _ in range(40):
        os.write(plain, b"f")
        os.fdatasync(plain)
def by_flag():
    for _ in range(40):
        os.write(durable, b"d")
threads = [threading.Thread(target=each) for each in (by_fsync, by_flag)]
[thread.start() for thread in threads]
while any(thread.is_alive() for thread in threads):
    os.write(plain, b".")
"""
    assert not cut(data.parent, text).problem
    log = (data / "log").read_bytes()
    assert (log.count(b"f"), log.count(b"d")) == (40, 40)


def test_without_seccomp_the_program_runs_unchanged_and_only_processes_are_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(power_cuts, "syncs_problem", lambda: "system calls cannot be supervised")
    dropped = cut(tmp_path, "os.write(file('file'), b'a')")
    assert describe(dropped) == "only processes were killed: system calls cannot be supervised"
    assert contents(tmp_path / "data") == {"file": b"a"}


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40))))
def test_ranges_behave_like_a_set_of_offsets(added: list[tuple[int, int]]) -> None:
    ranges, oracle = Ranges(), set[int]()
    for start, end in added:
        new = [at for low, high in ranges.add(start, end) for at in range(low, high)]
        assert new == sorted(set(range(start, end)) - oracle)
        oracle |= set(new)
        assert ranges.bytes_below(30) == sum(at < 30 for at in oracle)


def test_holes_of_a_sparse_file_cost_no_memory_and_come_back_as_zeros(tmp_path: Path) -> None:
    size, path = 1 << 30, tmp_path / "disk.raw"
    with path.open("w+b", buffering=0) as disk:
        disk.truncate(size)
        os.pwrite(disk.fileno(), OLD, size - len(OLD))
        log = UndoLog(str(path))
        assert log.before_erase(0, size, limit_bytes=4 << 20)
        assert log.before_write(5 << 20, (5 << 20) + 3, limit_bytes=4 << 20)
        disk.truncate(0)
        os.pwrite(disk.fileno(), b"new", 5 << 20)
        assert log.roll_back() == 3
        log.close()
        assert (os.pread(disk.fileno(), 3, 5 << 20), os.pread(disk.fileno(), 99, size - len(OLD))) == (bytes(3), OLD)


def test_a_log_says_when_it_would_grow_beyond_its_limit(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(OLD)
    log = UndoLog(str(tmp_path / "file"))
    assert [log.before_write(0, end, limit_bytes=5) for end in (5, 5, 6)] == [True, True, False]
    log.close()


def test_the_report_adds_up_the_cuts_and_names_what_they_could_not_do() -> None:
    events = [
        UnsyncedDropped(at_ns=1, node="n1", dropped_bytes=1000, files=1, untracked=("db (memory-mapped)",)),
        UnsyncedDropped(at_ns=2, node="n2", dropped_bytes=234, files=1),
        UnsyncedDropped(at_ns=3, node="n3", dropped_bytes=0, files=0, problem="the node uses io_uring"),
    ]
    totals = total_power_cuts(events)
    assert totals is not None
    assert short_summary(totals) == "1,234 unsynced bytes dropped"
    assert summary(totals) == (
        "1,234 unsynced bytes dropped in 2 power cuts; only processes were killed for db (memory-mapped); "
        "in the other cuts only processes were killed: the node uses io_uring"
    )


def test_evidence_from_before_the_rollback_existed_claims_no_more_than_killed_processes() -> None:
    totals = total_power_cuts([FaultInjected(at_ns=1, fault="power-loss", nodes=("n1",))])
    assert totals is not None
    assert short_summary(totals) == "only processes were killed"
    assert total_power_cuts([FaultInjected(at_ns=1, fault="kill", nodes=("n1",))]) is None


def test_the_files_that_lost_writes_are_named(tmp_path):
    program = """
for name, synced, unsynced in (("log", b"a", b"b"), ("snapshot", b"", b"c"), ("safe", b"d", b"")):
    fd = os.open(name, os.O_WRONLY | os.O_CREAT)
    os.write(fd, synced)
    os.fsync(fd)
    if unsynced:
        os.write(fd, unsynced)
"""
    assert cut(tmp_path, program).rolled_back == ("log", "snapshot (now empty)")
