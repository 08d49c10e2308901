"""`plasma lock` against real clusters: one command at a time, as if it had been called directly."""

import asyncio
import os
import pty
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import launch
from plasmacloud.client import SyncClient
from plasmacloud.client.key_queue import KeyQueue
from support.cli import PLASMA, Cli, run_process
from support.store import ChainFire, Store
from support.wait import DEADLINE_S, wait_until


@contextmanager
def locking(endpoints: list[str], *args: str) -> Iterator["subprocess.Popen[str]"]:
    """`plasma lock` as a process."""
    argv = [*PLASMA, "--endpoints", ",".join(endpoints), "lock", *args]
    with launch(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout is not None
    return process.stdout.readline().rstrip("\n")


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_lock_passes_through_stdin_stdout_and_the_exit_code(store: Store) -> None:
    for script, status in (("cat; exit 7", 7), ("exit 0", 0), ("kill -KILL $$", 128 + signal.SIGKILL)):
        done = run_process("--endpoints", store.address, "lock", "direct", "--", "sh", "-c", script, input="said\n")
        assert (done.returncode, done.stderr) == (status, "")
        assert done.stdout == ("said\n" if "cat" in script else "")


def test_a_caller_is_not_told_that_it_waits_for_itself(kv: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    wait = KeyQueue._wait

    async def wait_slowly(*args):
        turn = await wait(*args)
        await asyncio.sleep(0.3)
        return turn

    monkeypatch.setattr(KeyQueue, "_wait", wait_slowly)
    monkeypatch.setattr("plasmacloud.cli.kv.lock._SILENT_S", 0.15)
    monkeypatch.setattr("plasmacloud.cli.kv.lock._Holder._run_command", AsyncMock(return_value=0))
    result = kv("lock", "slow", "--ttl", "60s", "--", "true")
    assert (result.exit_code, result.stderr) == (0, "")


def test_options_after_the_command_are_passed_to_it(store: Store) -> None:
    for args in (["own", "echo", "-n", "--ttl"], ["own", "--ttl", "60s", "--no-wait", "--", "echo", "-n", "--ttl"]):
        with locking(store.endpoints, *args) as done:
            assert done.communicate(timeout=DEADLINE_S) == ("--ttl", "")
            assert done.returncode == 0


def test_commands_run_one_at_a_time_with_increasing_tokens(store: Store) -> None:
    script = 'echo "$PLASMA_LOCK_TOKEN $PLASMA_LOCK_KEY"'
    with (
        store.client() as client,
        locking(
            store.endpoints, "turns", "--", "sh", "-c", 'echo "$PLASMA_LOCK_TOKEN $PLASMA_LOCK_KEY"; exec sleep 600'
        ) as one,
    ):
        token, key = line(one).split()
        [held] = client.get(key)
        assert held.create_revision == int(token)
        with locking(store.endpoints, "turns", "--", "sh", "-c", script) as two:
            wait_until(lambda: client.get("turns/", prefix=True).count == 2, "the second one waits")
            assert two.stderr is not None
            assert "waiting for the lock 'turns', held by" in two.stderr.readline()
            one.send_signal(signal.SIGTERM)
            assert one.wait(DEADLINE_S) == 128 + signal.SIGTERM
            assert int(line(two).split()[0]) > int(token)
            assert two.wait(DEADLINE_S) == 0
        wait_until(lambda: not client.get("turns/", prefix=True).kvs, "the lock is free")


def test_a_caller_that_does_not_wait_learns_the_holder(kv: Cli, store: Store) -> None:
    with store.client() as client, client.lock("taken", value="host-1"):
        for how in (["--no-wait"], ["--within", "100ms"]):
            result = kv("lock", "taken", *how, "--", "echo", "no")
            assert (result.exit_code, result.stdout) == (ExitCode.FAILED, "")
            assert "the lock 'taken' is held by host-1" in result.stderr
        assert client.get("taken/", prefix=True).count == 1


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signalled_waiter_leaves_the_queue(store: Store, signum: int) -> None:
    with store.client() as client, client.lock("patient"):
        with locking(store.endpoints, "patient", "--", "echo", "no") as waiting:
            wait_until(lambda: client.get("patient/", prefix=True).count == 2, "it waits")
            waiting.send_signal(signum)
            assert waiting.communicate(timeout=DEADLINE_S)[0] == ""
            assert waiting.returncode == 128 + signum
        assert client.get("patient/", prefix=True).count == 1


def test_signals_are_forwarded_to_the_command(store: Store) -> None:
    script = 'trap "echo usr1" USR1; trap "echo term; exit 3" TERM; echo ready; while :; do sleep 0.05; done'
    with locking(store.endpoints, "signals", "--", "sh", "-c", script) as running:
        assert line(running) == "ready"
        running.send_signal(signal.SIGUSR1)
        assert line(running) == "usr1"
        running.send_signal(signal.SIGTERM)
        assert line(running) == "term"
        assert running.wait(DEADLINE_S) == 3


def test_deleting_the_lock_stops_the_command_and_its_children(store: Store) -> None:
    """This includes processes that ignore SIGTERM."""
    script = "trap '' TERM; (trap '' TERM; sleep 600) & echo $! $$; wait; sleep 600"
    with (
        store.client() as client,
        locking(store.endpoints, "deleted", "--ttl", "10s", "--", "sh", "-c", script) as running,
    ):
        pids = list(map(int, line(running).split()))
        client.delete("deleted/", prefix=True)
        _, said = running.communicate(timeout=DEADLINE_S)
        assert running.returncode == ExitCode.OUTCOME_UNKNOWN
        assert "the lock 'deleted' was lost: its lock or election key was deleted" in said
        wait_until(lambda: not any(map(is_running, pids)), "all have ended")


def test_a_disconnected_holder_stops_its_command_before_the_lock_expires(tmp_path: Path) -> None:
    """The only member that the holder knows freezes, and the other members let the lock expire."""
    with ChainFire(tmp_path, members=3) as members:
        known, *others = members.endpoints
        frozen = members.nodes[0].process
        with locking([known], "cut-off", "--ttl", "10s", "--", "sh", "-c", "echo $$; sleep 600") as running:
            pid = int(line(running))
            frozen.signal(signal.SIGSTOP)
            with SyncClient(others, timeout=DEADLINE_S) as client, client.lock("cut-off"):
                assert not is_running(pid)
            assert running.wait(DEADLINE_S) == ExitCode.OUTCOME_UNKNOWN


def test_if_plasma_is_killed_so_is_the_command(store: Store) -> None:
    with locking(store.endpoints, "killed", "--ttl", "60s", "--", "sh", "-c", "echo $$; exec sleep 600") as running:
        pid = int(line(running))
        running.kill()
        wait_until(lambda: not is_running(pid), "the command has ended")


def test_invalid_arguments_are_explained(plasma: Cli, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no program")
    for args, status, said in (
        (["a"], ExitCode.USAGE, "COMMAND"),
        (["", "--", "true"], ExitCode.USAGE, "NAME must not be empty"),
        (["a", "--no-wait", "--within", "1s", "--", "true"], ExitCode.USAGE, "are mutually exclusive"),
        (["a", "--", "no-such-program"], 127, "command 'no-such-program' not found"),
        (["a", "--", str(tmp_path / "text")], 127, "text' not found"),
    ):
        result = plasma("--endpoints", "127.0.0.1:1", "lock", *args)
        assert result.exit_code == status
        assert said in result.stderr
    assert os.environ.get("PLASMA_LOCK_TOKEN") is None


# The signal is blocked, because a handler would not run if it arrived just before a blocking read.
REPORT_INTERRUPTS = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print("ready")
signal.sigwait([signal.SIGINT])
print("interrupted")
line = input()
if signal.SIGINT in signal.sigpending():
    print("interrupted")
print("said", line)
"""


def test_ctrl_c_reaches_the_command_once(store: Store) -> None:
    """A terminal sends SIGINT to both `plasma lock` and its command."""
    argv = [*PLASMA, "--endpoints", store.address, "lock", "terminal"]
    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(sys.executable, [*argv, "--", sys.executable, "-c", REPORT_INTERRUPTS])
    heard = b""
    try:
        for sent, answer in ((b"", b"ready\r\n"), (b"\x03", b"interrupted\r\n"), (b"yes\n", b"said yes\r\n")):
            os.write(terminal, sent)
            while answer not in heard:
                assert select.select([terminal], [], [], DEADLINE_S)[0], heard
                heard += os.read(terminal, 1000)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(terminal)
    assert heard.count(b"interrupted") == 1
