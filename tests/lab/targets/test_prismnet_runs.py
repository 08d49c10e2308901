"""The PrismNet suite: real runs, and its checks on defective evidence."""

import pytest

from plasmacloud.lab.engine.trials import Trial
from plasmacloud.lab.targets.prismnet.faults import Cut, SilenceUplink
from plasmacloud.lab.targets.prismnet.observations import Expectation, longest_silence_ms, measure_trial
from plasmacloud.lab.targets.prismnet.steps import expect
from plasmacloud.verify.events import FaultInjected
from support.lab import lab_timeout, require, run_lab

MS = 1_000_000


@pytest.mark.parametrize(("echoes", "silence"), [([], 100), ([90], 110), ([90, 150, 190], 60), ([0, 99, 120, 500], 80)])
def test_an_interruption_is_measured_even_if_it_never_ends(echoes, silence):
    assert longest_silence_ms([each * MS for each in echoes], 100 * MS, 200 * MS) == silence


def test_one_flow_is_not_hidden_by_the_others():
    trial = Trial(1, "h1", 1, 1, 0, [FaultInjected(at_ns=100 * MS, fault="x", nodes=())], closed_ns=900 * MS)
    echoes = {"good": range(0, 900 * MS, MS), "bad": [99 * MS, 899 * MS], "never": [], "open": [50 * MS]}
    found = measure_trial(trial, Expectation(1, ["good", "bad"], opened=["never", "open"]), echoes)
    assert (found.times_ms, found.early) == ({"interruption": 800, "change": 800}, ["open"])


def test_the_pause_of_a_guest_is_not_the_networks_and_a_silent_uplink_has_its_own_limit():
    trial = Trial(1, "h1", 1, 1, 0, [FaultInjected(at_ns=100 * MS, fault="x", nodes=())], closed_ns=900 * MS)
    echoes = {"flow": [99 * MS, 899 * MS]}
    assert measure_trial(trial, Expectation(1, ["flow"], paused_ms=700), echoes).times_ms == {"interruption": 100}
    silent = expect(1, SilenceUplink(), "h1", "h1", 7)
    assert (len(silent.steady), len(silent.failing_over), silent.needs_probes) == (6, 3, True)
    assert measure_trial(trial, Expectation(1, [], ["flow"], needs_probes=True), echoes).times_ms["uplink"] == 800


def test_a_host_without_its_management_link_must_keep_forwarding():
    assert len(expect(1, Cut("management", "both", "sb"), "h1", "h1", 7).steady) == 9
    cut = Expectation(1, ["b>c", "c>b"], ["b>outside", "c>outside"], ["b>c:7", "c>b:7"])
    assert expect(1, Cut("data", "in", "gateway"), "h1", "h1", 7) == cut


@pytest.mark.slow
@lab_timeout
@pytest.mark.parametrize(
    ("name", "trials"),
    [
        ("prismnet-ovn-leader", 1),
        pytest.param("prismnet-ovn-leader", 5, marks=pytest.mark.release("scenarios")),
        pytest.param("prismnet-partition", 2, marks=pytest.mark.release("scenarios")),
        pytest.param("prismnet-gateway", 2, marks=pytest.mark.release("scenarios")),
        pytest.param("prismnet-migration", 1, marks=pytest.mark.release("scenarios")),
    ],
)
def test_a_run_passes_and_its_evidence_gives_the_same_report(tmp_path, name, trials):
    require(name)
    run = run_lab(tmp_path / "evidence", name, "--trials", trials)
    run.reevaluate()
    assert len(run.result()["distributions"]["interruption_ms"]) == trials
