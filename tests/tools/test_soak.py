"""`./dev soak` runs its stages, stops at a failure, and leaves nothing running after Ctrl-C."""

import runpy
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from support.wait import wait_until

SOAK = [sys.executable, "-m", "tools.soak"]


def test_a_failing_stage_ends_the_soak_and_keeps_only_its_evidence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    soak = runpy.run_module("tools.soak")
    for name, status in (("good", 0), ("bad", 1)):
        script = f'mkdir "$0"; exit {status}'
        soak["STAGES"][name] = soak["Stage"]("", lambda turn, script=script: ["sh", "-c", script, str(turn.out)])
    assert soak["soak"](["good", "bad", "good"], 3600, 1, tmp_path) == 1
    assert "bad FAILED; repeat it with: sh -c" in capsys.readouterr().out
    assert [path.name for path in tmp_path.iterdir()] == ["2-bad"]


@pytest.mark.parametrize("arguments", [["--duration", "soon"], ["--only", "nothing"]])
def test_bad_arguments_are_refused(arguments: list[str]) -> None:
    done = subprocess.run([*SOAK, *arguments], capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert arguments[1] in done.stderr


@pytest.mark.slow
@pytest.mark.extended
def test_a_short_soak_ends_by_itself(tmp_path: Path) -> None:
    short_turns = "from tools import soak; soak.SHORTEST_TURN_S = 0.4; raise SystemExit(soak.main())"
    command = [
        sys.executable,
        "-c",
        short_turns,
        "--duration=100ms",
        "--seed=1",
        "--only=sim-regions",
        f"--out={tmp_path}",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "nothing was found in 1 turns" in done.stdout


@pytest.mark.slow
@pytest.mark.extended
def test_an_interrupt_stops_the_cluster_of_a_storm(tmp_path: Path) -> None:
    with subprocess.Popen([*SOAK, "--only=storm", f"--out={tmp_path}"], stdout=subprocess.DEVNULL) as soak:
        try:
            wait_until(lambda: len(list(tmp_path.glob("**/member.json"))) >= 3)
            started = psutil.Process(soak.pid).children(recursive=True)
        finally:
            soak.send_signal(signal.SIGINT)
        assert soak.wait(90) == 130
    assert len(started) >= 4
    assert not [process for process in started if process.is_running()]
