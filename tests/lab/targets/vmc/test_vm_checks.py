"""The verdicts on synthetic evidence of a lost host: a correct failover passes, and each kind of defect fails."""

from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from vm_handmade import BACK_MS, FAULT_MS, WALL, Story, check

from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.registry.suites import headlines
from plasmacloud.lab.targets.vmc.failovers import PARTS, printed_ticks, split
from plasmacloud.lab.targets.vmc.linux.scenarios import VmMigrationUnderLoad
from plasmacloud.lab.targets.vmc.migration_scenarios import VmLiveMigration, check_gap
from plasmacloud.lab.targets.vmc.observations import GuestProcess
from plasmacloud.lab.targets.vmc.scenarios import VmHostFreeze
from plasmacloud.lab.targets.vmc.steps import draw
from plasmacloud.lab.targets.vmc.store_records import PREFIX, Change, MoveSeen
from plasmacloud.verify.checks import Verdict

MS = 1_000_000


def test_a_vm_that_fails_over_in_time_without_loss_passes(tmp_path: Path) -> None:
    result = Story().judge(tmp_path / "x")
    assert [(each.name, each.findings) for each in result.checks if each.verdict is not Verdict.PASS] == []
    assert result.verdict is Verdict.PASS
    assert (result.acknowledged, result.lost) == (36, 0)
    assert result.distributions["rto_ms"] == [BACK_MS - FAULT_MS]
    assert [result.distributions[part] for part in PARTS] == [[3_000], [100], [50], [450]]
    assert headlines([result])[0][0] == (
        "host lost: its VM ticked elsewhere after 3.6 s; never two instances; no acknowledged write lost"
    )


def test_a_vm_that_never_ticks_again_fails(tmp_path: Path) -> None:
    story = Story()
    story.ticks = [tick for tick in story.ticks if tick[3] == 1]
    result = story.judge(tmp_path / "x")
    assert check(result, "rto").verdict is Verdict.FAIL
    assert check(result, "rto").findings == ("trial 1: vm1 never resumed writing: generation 2 is running on h3",)
    assert headlines([result])[0][0] == "host lost: its VM never ticked elsewhere"


def test_a_vm_that_takes_too_long_fails(tmp_path: Path) -> None:
    story = Story()
    story.thresholds["rto_max_ms"] = 3_500
    result = story.judge(tmp_path / "x")
    assert check(result, "rto").findings == ("trial 1: vm1 resumed writing on h3 only after 3600 ms",)
    assert "TOO SLOW" in headlines([result])[0][0]


def test_a_vm_that_restarts_on_the_failed_host_fails(tmp_path: Path) -> None:
    story = Story()
    for _, _, owner in story.owners:
        owner["host"] = "h1"
    assert check(story.judge(tmp_path / "x"), "rto").verdict is Verdict.FAIL


@pytest.mark.parametrize(("options", "verdict"), [({"supervised": "yes"}, Verdict.PASS), ({}, Verdict.FAIL)])
def test_after_a_keeper_kill_a_vm_may_restart_in_place_except_in_old_evidence(options, verdict, tmp_path):
    story = Story()
    story.scenario, story.options = "vm-keeper-kill", story.options | options
    for _, _, owner in story.owners:
        owner["host"] = "h1"
    assert check(story.judge(tmp_path / "x"), "rto").verdict is verdict


def test_an_acknowledged_tick_that_is_not_on_the_disk_is_lost(tmp_path: Path) -> None:
    story = Story()
    story.console = "boot 00000001\r\n" + "".join(f"T{n:08X}\r\n" for n in range(1, 38))
    result = story.judge(tmp_path / "x")
    assert check(result, "rpo").verdict is Verdict.FAIL
    assert check(result, "rpo").findings == ("trial 1: vm1: tick 37 of boot 1 was acknowledged and is lost",)
    assert result.lost == 1
    assert "1 ACKNOWLEDGED WRITES LOST" in headlines([result])[0][0]


def test_a_console_without_ticks_is_inconclusive(tmp_path: Path) -> None:
    story = Story()
    story.console = ""
    assert check(story.judge(tmp_path / "x"), "rpo").verdict is Verdict.INCONCLUSIVE


def test_a_stale_instance_that_writes_after_the_new_one_fails(tmp_path: Path) -> None:
    """On the kept disk: the ring has a tick of boot 1 after one of boot 2."""
    story = Story()
    story.rings["vm1"][40] = Tick(41, 1)
    result = story.judge(tmp_path / "x")
    assert "two copies ran" in " ".join(check(result, "one-writer").findings)
    assert "TWO INSTANCES RAN" in headlines([result])[0][0]


def test_an_observed_stale_write_fails_even_if_it_was_overwritten(tmp_path: Path) -> None:
    story = Story()
    story.ticks.append((BACK_MS + 300, "vm1", 37, 1))
    assert check(story.judge(tmp_path / "x"), "one-writer").verdict is Verdict.FAIL


def test_a_guest_that_found_foreign_writes_fails(tmp_path: Path) -> None:
    story = Story()
    story.rings["vm1"][-1] = Tick(story.rings["vm1"][-1].counter, 2, 0, 1)
    assert check(story.judge(tmp_path / "x"), "one-writer").verdict is Verdict.FAIL


def test_a_restart_before_the_fence_fails(tmp_path: Path) -> None:
    story = Story()
    story.exports[1] = (25, *story.exports[1][1:])
    assert check(story.judge(tmp_path / "x"), "fenced-first").findings == (
        "trial 1: vm1: generation 2 was started at revision 22, but fenced at 25",
    )


def test_a_restart_without_a_fence_fails(tmp_path: Path) -> None:
    story = Story()
    story.exports.pop()
    assert check(story.judge(tmp_path / "x"), "fenced-first").verdict is Verdict.FAIL


def test_a_vm_with_two_findings_counts_once(tmp_path: Path) -> None:
    story = Story()
    story.exports[1] = (25, *story.exports[1][1:])
    story.exports[1][2]["closed"] = []
    result = check(story.judge(tmp_path / "x"), "fenced-first")
    assert (len(result.findings), result.measured) == (2, "0 of 1 fenced before the restart")


def test_a_proof_that_does_not_name_the_old_export_fails(tmp_path: Path) -> None:
    story = Story()
    story.exports[1][2]["closed"] = []
    assert check(story.judge(tmp_path / "x"), "fenced-first").verdict is Verdict.FAIL


def test_a_generation_that_rises_by_more_than_one_fails(tmp_path: Path) -> None:
    story = Story()
    story.owners[0][2]["generation"] = 2
    for _, _, owner in story.owners[2:]:
        owner["generation"] = 3
    assert check(story.judge(tmp_path / "x"), "generation").verdict is Verdict.FAIL


@pytest.mark.parametrize(
    "processes",
    [
        [GuestProcess("h3", 71, "vm1.g2"), GuestProcess("h2", 72, "vm2.g1"), GuestProcess("h1", 73, "vm1.g1")],
        [GuestProcess("h2", 72, "vm2.g1")],
        [GuestProcess("h1", 71, "vm1.g1"), GuestProcess("h2", 72, "vm2.g1")],
    ],
    ids=["one too many", "none", "the old one"],
)
def test_each_vm_has_one_process_where_it_belongs(processes: list[GuestProcess], tmp_path: Path) -> None:
    story = Story()
    story.processes = processes
    assert check(story.judge(tmp_path / "x"), "runs-once").verdict is Verdict.FAIL


def test_a_vm_on_another_host_that_was_restarted_fails(tmp_path: Path) -> None:
    story = Story()
    story.ticks = [(ms, vm, n, 2 if vm == "vm2" and ms > FAULT_MS else boot) for ms, vm, n, boot in story.ticks]
    assert check(story.judge(tmp_path / "x"), "others-undisturbed").verdict is Verdict.FAIL


def test_an_unconfirmed_fault_is_inconclusive(tmp_path: Path) -> None:
    story = Story()
    story.landed = False
    assert story.judge(tmp_path / "x").verdict is Verdict.INCONCLUSIVE


def frozen() -> Story:
    story = Story()
    story.scenario = VmHostFreeze.name
    return story


def test_a_thawed_host_that_kills_its_stale_instances_passes(tmp_path: Path) -> None:
    result = frozen().judge(tmp_path / "x")
    assert [(each.name, each.findings) for each in result.checks if each.verdict is not Verdict.PASS] == []
    assert result.distributions["old_copy_ms"] == [800]
    assert headlines([result])[0][0].startswith("host frozen: its VM ticked elsewhere after 3.6 s")


@pytest.mark.parametrize("took_ms", [None, 20_000])
def test_a_stale_instance_that_survives_fails(took_ms: float | None, tmp_path: Path) -> None:
    story = frozen()
    story.old_copy_ms = took_ms
    assert check(story.judge(tmp_path / "x"), "old-copy-ended").verdict is Verdict.FAIL


@pytest.mark.parametrize(("frozen_ms", "states"), [(2_000, "TTT"), (5_000, "TRT")], ids=["too short", "one ran"])
def test_a_host_that_was_not_really_frozen_is_inconclusive(frozen_ms: int, states: str, tmp_path: Path) -> None:
    story = frozen()
    story.frozen_ms, story.frozen_states = frozen_ms, states
    assert check(story.judge(tmp_path / "x"), "frozen").verdict is Verdict.INCONCLUSIVE


def test_failover_phases_are_clipped_to_the_measured_outage() -> None:
    late = MoveSeen(2, "host lost", detected_ns=WALL + 50 * MS, fenced_ns=WALL + 40 * MS, started_ns=WALL + 900 * MS)
    parts = split(10 * MS, 100 * MS, late, WALL)
    assert parts == {"detect_ms": 40, "fence_ms": 0, "place_ms": 50, "boot_ms": 0}
    assert split(10 * MS, 100 * MS, MoveSeen(2, "host lost", detected_ns=1), 0) == {}


def test_ticks_are_read_from_a_console() -> None:
    text = b"T00000001\r\nboot 00000002\r\nT0000000A\r\nboot 00000003\r\nT0000000B\r\nT0000"
    assert printed_ticks(text) == (Tick(1, 0), Tick(10, 2), Tick(11, 3))


def test_only_some_trials_also_hit_the_store_leader(tmp_path: Path) -> None:
    def plan(trials: int, seed: int) -> ScenarioPlan:
        traits = {"term_lags": False, "graceful_statuses": (), "election_timeout_ms": 1}
        return ScenarioPlan("vmc", "", traits, "x", trials, 3, 1, 1, seed, {})  # type: ignore[arg-type]

    for seed in range(20):
        assert len(draw(plan(1, seed))) == 1
        assert len(draw(plan(2, seed))) == 1
        assert len(draw(plan(3, seed))) == 1
        assert len(draw(plan(10, seed))) == 4
    assert len({draw(plan(10, seed)) for seed in range(20)}) > 1


@pytest.mark.parametrize(
    ("accelerator", "qemu", "copy_ms", "verdict"),
    [
        ("tcg", "7.2.22", 600, Verdict.PASS),
        ("tcg", "7.2.22", 100, Verdict.FAIL),
        ("kvm", "7.2.22", 600, Verdict.FAIL),
        ("tcg", "10.0.2", 600, Verdict.FAIL),
    ],
)
def test_a_pause_for_the_copy_is_excused_only_if_qemu_needs_it(accelerator, qemu, copy_ms, verdict):
    stored = {
        "hosts/h1": {"accelerator": accelerator, "qemu": qemu},
        "departures/vm1": {"generation": 2, "elapsed_ms": copy_ms},
        "moves/vm1/2": {"generation": 2, "cause": "migrated", "stopped_ns": 50 * MS, "running_ns": 850 * MS},
    }
    evidence = Mock(
        changes=[Change(MS, 1, PREFIX + key, msgspec.Raw(msgspec.json.encode(it))) for key, it in stored.items()],
        situations=[Mock(trial=1, at_ns=0, vms={"vm1": Mock()})],
        ticks={"vm1": [Mock(return_ns=at_ms * MS) for at_ms in (50, 850)]},
    )
    case = Mock(trials=[Mock(number=1, closed_ns=900 * MS)], plan=Mock(threshold=VmLiveMigration.thresholds.get))
    assert check_gap(case, evidence).verdict is verdict

    next_copy = msgspec.Raw(msgspec.json.encode({"generation": 3, "elapsed_ms": 700}))
    evidence.changes.append(Change(1000 * MS, 2, PREFIX + "departures/vm1", next_copy))
    case.plan.threshold = (VmMigrationUnderLoad.thresholds | {"rto_p50_ms": 300}).get
    case.plan.options = {"guest": "linux"}
    migration = Mock(trial=1, vm="vm1", before=Mock(generation=1), owner=Mock(generation=2))
    judged = VmMigrationUnderLoad().check_outages(case, [migration], evidence)
    assert {it.name: it.verdict for it in judged} == {"running": verdict, "rto": verdict}
