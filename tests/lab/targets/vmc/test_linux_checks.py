"""The verdict on a Linux guest after a power cut: a sound run passes, and each kind of damage is seen."""

import pytest
from msgspec.structs import replace
from vm_handmade import BACK_MS, END_MS, FAULT_MS, MS, Story, check

from plasmacloud.guests.linux import Boot, DiskReport, TransactionRange
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.registry.suites import headlines
from plasmacloud.lab.targets.vmc.linux.observations import BOOTS, INSPECTIONS, BootSeen, Inspection
from plasmacloud.lab.targets.vmc.linux.scenarios import VmPowerCut
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import UnsyncedDropped
from plasmacloud.verify.files import encode_lines

SOUND = DiskReport(
    fsck_ok=True, fsck_output="", integrity="ok", transactions=(TransactionRange(1, 36, 1), TransactionRange(37, 52, 2))
)


def power_cut(guest="linux", problem=""):
    story = Story()
    story.scenario, story.thresholds = VmPowerCut.name, dict(VmPowerCut.thresholds)
    story.options["guest"] = guest
    story.more_events = [
        UnsyncedDropped(at_ns=FAULT_MS * MS, trial=1, node="h1", dropped_bytes=512, files=1, problem=problem)
    ]
    return story


def judge(story, tmp_path, *reports):
    story.judge(tmp_path / "x")
    found = [Inspection(1, "vm1", f"h{n}", END_MS * MS, report) for n, report in enumerate(reports, 2)]
    (tmp_path / "x" / INSPECTIONS).write_bytes(encode_lines(found))
    return judge_directory(tmp_path / "x")


def first_line(result):
    return headlines([result])[0][0]


def test_a_guest_that_keeps_every_transaction_passes_with_both_times(tmp_path):
    story = power_cut()
    result = judge(story, tmp_path, SOUND, SOUND)
    assert [(each.name, each.findings) for each in result.checks if each.verdict is not Verdict.PASS] == []
    assert result.distributions["running_ms"] == [3000]
    assert result.distributions["rto_ms"] == [BACK_MS - FAULT_MS]
    assert first_line(result) == (
        "power cut under a VM and its primary replica: the Linux VM ran again after 3.0 s and SQLite committed again "
        "after 3.6 s; none of 52 acknowledged transactions lost; database and file system intact"
    )


def test_a_transaction_that_the_next_boot_wrote_again_was_lost(tmp_path):
    rewritten = replace(SOUND, transactions=(TransactionRange(1, 34, 1), TransactionRange(35, 52, 2)))
    result = judge(power_cut(), tmp_path, SOUND, rewritten)
    assert (result.verdict, result.lost) == (Verdict.FAIL, 2)
    assert check(result, "rpo").findings[0] == "trial 1: vm1's replica on h3 lacks transaction 35 of boot 1"
    assert "2 ACKNOWLEDGED TRANSACTIONS LOST" in first_line(result)


def test_a_loss_is_seen_even_if_the_guest_forgot_its_first_boot_and_wrote_the_same_rows_again(tmp_path):
    story = power_cut()
    story.ticks = [(ms, vm, number - 36 * (boot - 1), boot) for ms, vm, number, boot in story.ticks]
    judge(story, tmp_path, replace(SOUND, transactions=(TransactionRange(1, 100, 1),)))
    boots = [BootSeen(0, "vm1", 1, Boot(1, 0, 0)), BootSeen(1, "vm1", 2, Boot(1, 0, 0))]
    (tmp_path / "x" / BOOTS).write_bytes(encode_lines(boots))
    result = judge_directory(tmp_path / "x")
    assert [each.name for each in result.checks if each.verdict is Verdict.FAIL] == ["rpo"]
    assert result.lost == 36
    assert check(result, "rpo").findings[0] == "trial 1: vm1's boot 2 did not find transaction 1 of boot 1"


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("e2fsck", {"fsck_ok": False, "fsck_output": "Inode 12 has illegal blocks"}),
        ("integrity-check", {"integrity": "row 3 missing from index"}),
        ("integrity-check", {"wrong_payloads": 1}),
    ],
)
def test_damage_fails(tmp_path, name, damage):
    result = judge(power_cut(), tmp_path, replace(SOUND, **damage))
    assert [each.name for each in result.checks if each.verdict is Verdict.FAIL] == [name]
    assert "DAMAGED" in first_line(result)


def test_nothing_is_claimed_about_a_disk_that_was_not_inspected(tmp_path):
    result = judge(power_cut(), tmp_path)
    assert {check(result, name).verdict for name in ("rpo", "e2fsck", "integrity-check")} == {Verdict.INCONCLUSIVE}
    assert first_line(result).endswith("SQLite committed again after 3.6 s")


@pytest.mark.parametrize("commit", [(37, 1), (40, 2)], ids=["the old boot", "the same boot"])
def test_a_second_copy_that_commits_fails(tmp_path, commit):
    story = power_cut()
    story.ticks.append((END_MS - 1, "vm1", *commit))
    assert check(judge(story, tmp_path, SOUND), "one-writer").verdict is Verdict.FAIL


def test_a_guest_that_runs_but_never_commits_again_fails(tmp_path):
    story = power_cut()
    story.ticks = [tick for tick in story.ticks if tick[3] == 1]
    result = judge(story, tmp_path, SOUND)
    assert (check(result, "running").verdict, check(result, "rto").verdict) == (Verdict.PASS, Verdict.FAIL)
    assert "RECOVERY WAS TOO SLOW OR FAILED" in first_line(result)


def test_a_cut_that_missed_the_primary_replica_is_inconclusive(tmp_path):
    story = power_cut()
    story.primary = "h2"
    assert judge(story, tmp_path, SOUND).verdict is Verdict.INCONCLUSIVE


def test_the_first_line_names_the_ticker_and_says_when_only_processes_were_killed(tmp_path):
    result = power_cut("ticker", problem="no seccomp").judge(tmp_path / "x")
    assert first_line(result).startswith("processes killed under a VM and its primary replica: the ticker VM ran again")
    assert check(result, "rpo").verdict is Verdict.PASS
