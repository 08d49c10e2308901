"""An unwritable log drops lines, but never stops or blocks the process."""

import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support.wait import DEADLINE_S

LOGS = """
import logging, sys
from plasmacloud.base.logging import configure_logging, get_logger
configure_logging("info", sys.argv[1])
log = get_logger("test")
for number in range(int(sys.argv[2])):
    log.info("a line", number=number, filler="x" * 200)
logging.getLogger("asyncio").error("what a library says")
print("so does a program", file=sys.stderr, flush=True)
print("went on", flush=True)
for order in sys.stdin:
    log.info("a late line")
print("came to its end")
"""


def start(stderr: int | None, *, lines: int = 2000, format: str = "text") -> subprocess.Popen[str]:
    """A process that logs so many lines, and another one when it is told to."""
    argv = [sys.executable, "-c", LOGS, format, str(lines)]
    return subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, text=True)


def outcome(process: subprocess.Popen[str], order: str = "") -> tuple[str, int]:
    with process:
        try:
            said, _ = process.communicate(order, timeout=DEADLINE_S)
        finally:
            process.kill()
    return said, process.returncode


def test_logging_survives_a_full_volume() -> None:
    with Path("/dev/full").open("w") as full:
        assert outcome(start(full.fileno()), "go on\n") == ("went on\ncame to its end\n", 0)


def test_logging_survives_a_closed_pipe() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    process = start(writer)
    os.close(writer)
    assert outcome(process, "go on\n") == ("went on\ncame to its end\n", 0)


@pytest.mark.parametrize("kind", ["pipe", "socket", "terminal"])
@pytest.mark.parametrize("format", ["text", "json"])
def test_logging_survives_a_stalled_reader(kind: str, format: str) -> None:
    if kind == "pipe":
        reader, writer = os.pipe()
    elif kind == "terminal":
        reader, writer = os.openpty()
    else:
        reader, writer = (end.detach() for end in socket.socketpair())
    process = start(writer, format=format)
    os.close(writer)
    assert process.stdout is not None
    assert process.stdin is not None
    assert process.stdout.readline() == "went on\n"  # with thousands of lines that nobody read
    received = b""
    while b"a late line" not in received:
        process.stdin.write("one more\n")
        process.stdin.flush()
        while select.select([reader], [], [], 0.05)[0]:
            received += os.read(reader, 65536)
    assert outcome(process) == ("came to its end\n", 0)
    os.close(reader)
    lines = received.decode().splitlines()
    assert 0 < len(lines) < 2000
    late = next(number for number, line in enumerate(lines) if "a late line" in line)
    assert "lines before this one were lost" in lines[late - 1]


def test_logging_survives_a_closed_standard_error(tmp_path: Path) -> None:
    """The next file that is opened must not become the log."""
    script = (
        f"exec 2>&-; exec {sys.executable} -c '{LOGS.replace('log =', 'data = open(sys.argv[3], chr(119)); log =')}'"
    )
    data = tmp_path / "data"
    done = subprocess.run(
        ["sh", "-c", f'{script} text 3 "$0"', str(data)],
        input="go on\n",
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert done.stdout == "went on\ncame to its end\n"
    assert data.read_text() == ""
