"""The Kubernetes suite: its checks find what they claim, and a real API server runs on ChainFire."""

import json
import subprocess
from pathlib import Path

import pytest

from plasmacloud.lab.targets.kubernetes import checks
from plasmacloud.lab.targets.kubernetes.observations import CacheReads, Compacted, Listed, Streamed, Watched
from plasmacloud.lab.targets.kubernetes.scenarios import KubernetesSuite
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.history import Op, Outcome
from support.cli import PLASMA
from support.wait import DEADLINE_S

HISTORY = [Op(1, 0, seq, "apiserver", key, "", 0, 1, Outcome.OK, seq) for seq, key in enumerate("ab", 1)]
A, B = Watched("ADDED", "a", 1), Watched("ADDED", "b", 2)


@pytest.mark.parametrize("events", [[A], [B], [B, A], [A, A, B], [A, Watched("ERROR", "too old", 1), B]])
def test_a_watch_that_loses_repeats_or_reorders_events_fails(events: list[Watched]) -> None:
    assert checks.check_watch(HISTORY, [A, B], finished=True).verdict is Verdict.PASS
    assert checks.check_watch(HISTORY, events, finished=True).verdict is Verdict.FAIL


def test_each_check_passes_only_on_evidence_in_its_favor() -> None:
    for check, good, *bad in (
        (checks.check_lists, Listed(1, "a", True), Listed(1, "a", False)),
        (checks.check_cache, CacheReads(9, 1), CacheReads(0, 0), CacheReads(1, 9)),
        (checks.check_streaming_lists, Streamed(1, 2, []), Streamed(1, 1, ["a"]), Streamed(1, 0, [], "timed out")),
        (checks.check_compaction, Compacted(1, 5, True), Compacted(1, 5, False)),
    ):
        assert (check([good]).verdict, check([]).verdict) == (Verdict.PASS, Verdict.INCONCLUSIVE)
        assert {check([each]).verdict for each in bad} == {Verdict.FAIL}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
def test_an_api_server_survives_leader_kills_and_understands_every_response(tmp_path: Path) -> None:
    if problem := KubernetesSuite().missing():
        pytest.skip(problem)
    limits = [f"--threshold=kubernetes.{name}=60000" for name in KubernetesSuite.thresholds]  # the machine may be busy
    lab, out = [*PLASMA, "lab"], tmp_path / "evidence"
    command = [*lab, "run", "kubernetes", "--trials", "2", "--out", str(out), *limits]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=540, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (result,) = json.loads((out / "report.json").read_text())["results"]
    assert {check["verdict"] for check in result["checks"]} == {"PASS"}
    log = (out / "kubernetes/logs/apiserver.log").read_text()
    assert not [text for text in ("wireType", "Unimplemented", "RequestWatchProgress") if text in log]
    again = subprocess.run([*lab, "report", str(out)], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert "re-evaluating it gives the same report" in again.stdout, again.stdout
