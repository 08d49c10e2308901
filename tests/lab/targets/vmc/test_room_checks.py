"""The verdicts on synthetic evidence of a replugged cable, and of a power cut beside other guests."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from vm_handmade import BACK_MS, FAULT_MS, MS, TICK_MS, Story, check

from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.registry.suites import SUITES, headlines
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.observations import Interruption
from plasmacloud.lab.targets.vmc.room import faults
from plasmacloud.lab.targets.vmc.room.checks import resumed_ms
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import encode_lines


def story_of(scenario):
    story = Story()
    story.scenario, story.thresholds = scenario, dict(SUITES[scenario].thresholds)
    return story


@pytest.fixture
def replug():
    """The guest of h1 pauses, and continues its first boot."""
    story = story_of("vm-cable-replug")
    story.ticks = [(at_ms, vm, counter, 1) for at_ms, vm, counter, _ in story.ticks]
    story.rings["vm1"] = [Tick(tick.counter, 1) for tick in story.rings["vm1"]]
    return story


def judge(story, directory, returned_ms=BACK_MS - 500):
    story.files[names.INTERRUPTIONS] = encode_lines([Interruption(1, FAULT_MS * MS, returned_ms * MS)])
    return story.judge(directory / "x")


def objections(result):
    return {each.name: each.verdict for each in result.checks if each.verdict is not Verdict.PASS}


def test_guests_that_pause_and_continue_pass(replug, tmp_path):
    result = judge(replug, tmp_path)
    assert objections(result) == {}
    assert headlines([result])[0][0] == (
        "cable replugged: no guest was restarted; all wrote again within 0.5 s of the network's return; "
        "no acknowledged write lost"
    )


def test_a_restart_fails_however_fast_it_was(tmp_path):
    result = judge(story_of("vm-cable-replug"), tmp_path)
    assert objections(result) == {"no-restart": Verdict.FAIL}
    assert headlines([result])[0][0] == "cable replugged: GUESTS WERE RESTARTED"


def test_a_restart_on_another_host_fails_even_after_the_trial_has_closed(replug, tmp_path):
    replug.ticks.append((30_000, "vm2", 119, 2))
    assert check(judge(replug, tmp_path), "no-restart").findings == ("trial 1: vm2 on h2 was restarted",)


def test_a_guest_that_stays_frozen_after_the_return_fails(replug, tmp_path):
    result = judge(replug, tmp_path, returned_ms=BACK_MS - 3001)
    assert objections(result) == {"writing-again": Verdict.FAIL}
    assert "WRITES STALLED FOR TOO LONG" in headlines([result])[0][0]


def test_a_guest_that_never_writes_again_proves_no_absence_of_a_restart(replug, tmp_path):
    replug.ticks = [tick for tick in replug.ticks if tick[1] == "vm2" or tick[0] < FAULT_MS]
    assert objections(judge(replug, tmp_path)) == {"no-restart": Verdict.INCONCLUSIVE, "writing-again": Verdict.FAIL}


@pytest.mark.parametrize(
    ("stalls", "expected_ms"),
    [
        ([], 0),
        ([(0, 4_000)], 0),
        ([(0, 5_500)], 500),
        ([(0, 5_100), (5_200, 9_000)], 4_000),  # One write got through before the disk moved.
        ([(0, 5_500), (9_000, 12_000)], 500),
        ([(0, 5_500), (6_000, 20_000)], None),
    ],
)
def test_a_guest_has_resumed_when_it_writes_steadily(stalls, expected_ms):
    written = [ms * MS for ms in range(0, 20_000, 100) if not any(begin < ms < end for begin, end in stalls)]
    assert resumed_ms(written, Interruption(1, 0, 5_000 * MS), 20_000 * MS, 3000) == expected_ms


@pytest.mark.parametrize(("limit_ms", "expected"), [(5000, {}), (3000, {"others-stall": Verdict.FAIL})])
def test_the_stall_of_another_hosts_guest_is_limited(tmp_path, limit_ms, expected):
    story = story_of("vm-neighbour-death")
    story.thresholds["others_max_ms"] = limit_ms
    story.ticks = [tick for tick in story.ticks if not FAULT_MS < tick[0] < BACK_MS]
    result = story.judge(tmp_path / "x")
    assert objections(result) == expected
    assert result.distributions["others_ms"] == [pytest.approx(BACK_MS - FAULT_MS, abs=TICK_MS)]


def test_further_passes_of_replugs_wait_until_the_earlier_absences_are_forgiven(monkeypatch):
    monkeypatch.setattr(faults, "spread_guests", AsyncMock())
    fault, rig, waits_s = faults.ReplugCable(), Mock(), {}
    fault._wait = AsyncMock(side_effect=lambda seconds: waits_s.update({rig.progress.trial: seconds}))
    for rig.progress.trial in range(1, 8):
        asyncio.run(fault.arrange(rig))
    assert waits_s == {4: 153, 7: 153}
