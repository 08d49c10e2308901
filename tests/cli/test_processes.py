"""What only a real process shows: exit codes, pipes, signals, completion, what is imported."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support.cli import run_process
from support.store import Store
from support.wait import DEADLINE_S

PYTHON = sys.executable
PLASMA = [PYTHON, "-m", "plasmacloud"]


pytestmark = pytest.mark.real_starts


def test_the_console_script_and_the_module_are_the_same() -> None:
    script = Path(PYTHON).with_name("plasma")
    if not script.exists():
        pytest.skip("the plasma script is not installed beside this Python")
    by_script = subprocess.run([script, "--help"], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert by_script.stdout == run_process("--help").stdout


@pytest.mark.parametrize(
    ("args", "code"),
    [
        (["version"], 0),
        (["kv", "get"], 2),
        (["kv", "get", "a", "--endpoints", "127.0.0.1:1"], 5),
        (["--config", "/nonexistent", "version"], 6),
    ],
)
def test_the_process_exits_with_the_expected_code_and_no_traceback(args: list[str], code: int) -> None:
    result = run_process(*args)
    assert result.returncode == code
    assert "Traceback" not in result.stderr


def test_a_message_that_cannot_be_written_changes_no_exit_code() -> None:
    buffered = {**os.environ, "PYTHONUNBUFFERED": ""}
    with Path("/dev/full").open("w") as full:
        for args, code in ((["kv", "get"], 2), (["kv", "get", "a", "--endpoints", "127.0.0.1:1"], 5)):
            ended = subprocess.run([*PLASMA, *args], stderr=full, env=buffered, timeout=DEADLINE_S, check=False)
            assert ended.returncode == code


def test_a_write_whose_outcome_is_unknown_exits_4() -> None:
    """The server takes the connection and the request, and goes away without an answer."""
    settings = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        child = subprocess.Popen(
            [*PLASMA, "kv", "put", "a", "b", "--endpoints", endpoint],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        server.settimeout(DEADLINE_S)
        connection, _ = server.accept()
        with connection:
            connection.settimeout(DEADLINE_S)
            connection.sendall(settings)
            received = b""
            while b"\x0a\x01a\x12\x01b" not in received:  # the put itself
                received += connection.recv(4096)
        out, err = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == 4, err
    assert out == ""
    assert "may or may not have been executed" in err
    assert "read the data back" in err


def test_ctrl_c_exits_130_without_a_traceback() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        child = subprocess.Popen(
            [*PLASMA, "kv", "get", "a", "--timeout", "1h", "--endpoints", endpoint],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        server.settimeout(DEADLINE_S)
        connection, _ = server.accept()
        with connection:
            child.send_signal(signal.SIGINT)
            out, err = child.communicate(timeout=DEADLINE_S)
    assert (child.returncode, out) == (130, "")
    assert "Traceback" not in err


def test_a_closed_output_pipe_is_handled_quietly(store: Store) -> None:
    endpoints = store.address
    put = subprocess.run(
        [*PLASMA, "kv", "put", "pipe", "-", "--endpoints", endpoints],
        input=b"x" * 1_000_000,
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert put.returncode == 0, put.stderr
    child = subprocess.Popen(
        [*PLASMA, "kv", "get", "pipe", "--endpoints", endpoints], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert child.stdout is not None
    assert child.stderr is not None
    child.stdout.read(10)
    child.stdout.close()
    err = child.stderr.read()
    child.stderr.close()
    assert child.wait(DEADLINE_S) == 141
    assert err == b""


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["plasma", ""], "kv"),
        (["plasma", "kv", "g"], "get"),
        (["plasma", "chainfire", "move"], "move-leader"),
        (["plasma", "kv", "get", "--consi"], "--consistency"),
        (["plasma", "-o", "js"], "json"),
        (["plasma", "lab", "run", "leader-k"], "leader-kill"),
        (["plasma", "lab", "run", "--target", "chain"], "chainfire"),
        (["plasma", "lab", "run", "--preset", "de"], "demo"),
    ],
)
def test_bash_completion_suggests_the_expected_words(words: list[str], expected: str) -> None:
    done = run_process(
        env={"_PLASMA_COMPLETE": "bash_complete", "COMP_WORDS": " ".join(words), "COMP_CWORD": str(len(words) - 1)}
    )
    assert done.returncode == 0, done.stderr
    assert expected in [line.partition(",")[2] for line in done.stdout.splitlines()]


def test_the_bash_script_is_valid_bash() -> None:
    script = run_process("completion", "bash").stdout
    subprocess.run(["bash", "-n"], input=script, text=True, check=True, timeout=DEADLINE_S)


HEAVY = ("asyncio", "google.protobuf", "rich", "yaml", "plasmacloud.client", "plasmacloud.chainfire")


def imported(code: str) -> set[str]:
    """Names of the modules that a process has loaded after running ``code``."""
    code = f"{code}\nimport sys; print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([PYTHON, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    return set(done.stderr.splitlines()[-1].split())


def test_kv_get_imports_no_heavy_or_server_modules() -> None:
    loaded = imported(
        "from plasmacloud.cli.main import cli\n"
        "try: cli.main(['--endpoints', '127.0.0.1:1', 'kv', 'get', 'a'])\n"
        "except SystemExit as e: assert e.code == 5, e.code"
    )
    assert "plasmacloud.client.client" in loaded
    assert not loaded & {"rich", "yaml", "h11", "litestar", "prometheus_client", "concurrent.futures.thread"}
    assert not {name for name in loaded if name.startswith(("plasmacloud.chainfire", "plasmacloud.lab"))}
    assert len(loaded) < 330, "each costs about a quarter of a millisecond"


def test_a_command_that_serves_its_own_request_imports_no_library_for_tokens_or_consoles() -> None:
    loaded = imported(
        "import plasmacloud.cli.common.cloud.direct\n"
        "from plasmacloud.operations.api.local import find_route\n"
        "find_route('POST', '/v1/vms/web/move'), find_route('POST', '/v1/pools/default/scrub')"
    )
    assert "plasmacloud.vmc.api.console_routes" in loaded
    assert not loaded & {"jwt", "cryptography", "websockets.asyncio"}


def test_a_member_loads_at_its_start_only_what_every_member_needs() -> None:
    loaded = imported("import plasmacloud.cli.chainfire.serve, plasmacloud.chainfire.server")
    assert "plasmacloud.chainfire.replica.replica" in loaded
    assert not loaded & {"rich", "yaml", "h11", "litestar", "prometheus_client", "plasmacloud.client.client", "tomllib"}


@pytest.mark.parametrize(
    ("args", "allowed"),
    [(["--help"], ()), (["kv", "get", "--help"], ()), (["version"], ())],
)
def test_help_imports_nothing_heavy(args: list[str], allowed: tuple[str, ...]) -> None:
    code = (
        "import sys\n"
        "from plasmacloud.cli.main import cli\n"
        f"try: cli.main({args!r})\n"
        "except SystemExit as e: assert not e.code, e.code\n"
        f"print([name for name in {HEAVY!r} if name in sys.modules], file=sys.stderr)\n"
    )
    done = subprocess.run([PYTHON, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stderr.strip() == str(list(allowed))
