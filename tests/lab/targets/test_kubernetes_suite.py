"""The Kubernetes suite: its checks find what they claim, and a real API server runs on ChainFire."""

from pathlib import Path

import pytest

from plasmacloud.lab.targets.kubernetes import checks
from plasmacloud.lab.targets.kubernetes.observations import CacheReads, Compacted, Listed, Streamed, Watched
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.history import Op, Outcome
from support.lab import lab_timeout, require, run_lab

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
@lab_timeout
@pytest.mark.parametrize("trials", [1, pytest.param(2, marks=pytest.mark.release("third-party"))])
def test_an_api_server_survives_leader_kills_and_understands_every_response(trials: int, tmp_path: Path) -> None:
    require("kubernetes")
    run = run_lab(tmp_path / "evidence", "kubernetes", "--trials", trials)
    assert set(run.verdicts().values()) == {"PASS"}
    log = (run.out / "kubernetes/logs/apiserver.log").read_text()
    assert not [text for text in ("wireType", "Unimplemented", "RequestWatchProgress") if text in log]
    run.reevaluate()
