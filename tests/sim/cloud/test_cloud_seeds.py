"""The real VM plane under fixed seeds, and the cases of its known and fixed failures."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from plasmacloud.sim.cloud.search.known_failures import KNOWN_FAILURES
from plasmacloud.sim.cloud.search.plan import PROFILES, Plan, Step, plan_of_seed, read_plan
from plasmacloud.sim.cloud.search.workers import workers

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

SEEDS = {
    "disks": 14,
    "drives": 3,
    "backups": 5,
    "restores": 6,
    "hosts": 8,
    "network": 0,  # see test_room_faults.py and test_link_faults.py
    "sites": 3,
    "ups": 0,  # see test_ups_orders.py
}
CASES = Path(__file__).parent
SCHEDULES = 30
"""Any change of the product shifts the schedule, so a known failure may need its steps under another seed."""


@pytest.fixture(scope="module")
def run():
    with workers() as run:
        yield run


def report(outcome):
    return "\n".join((*outcome.steps, outcome.text))


@pytest.mark.parametrize(("profile", "seed"), [(name, seed + 1) for name in PROFILES for seed in range(SEEDS[name])])
def test_a_seed_has_no_new_failure(run, profile, seed):
    outcome = run(plan_of_seed(profile, seed))
    assert outcome.known or not outcome.rule, f"plasma sim cloud --profile {profile} --seed {seed}\n{report(outcome)}"


@pytest.mark.parametrize(
    ("profile", "effects"),
    [
        # The last step gives the move time to end.
        ("drives", {"roll-back": "rollback", "drain-drive": "volume-moved", "read-all": "volume-moved"}),
        (
            "backups",
            {
                "take-backup": "verified-backup-read",
                "hold-backup": "backup-held",
                "restore-in-place": "restored-in-place",
                "restore-as-new": "restored-as-new",
            },
        ),
        ("disks", {"change-image": "image-imported"}),
        ("disks", {"revert-checksums": "reverted.crc", "revert-change-logs": "reverted.changes"}),
        ("backups", {"share-chunks": "borrowed-chunks-read", "prune": "borrowed-chunks-read"}),
        ("backups", {"copy-backups": "copied-backup-read", "delete-backup": "backup-deleted"}),
        ("restores", {"recover": "live-restore-finished"}),
        ("hosts", {"hot-plug": "volume-plugged", "migrate": "migration-completes", "lose-safe-host": "safe-host-lost"}),
        ("hosts", {"reuse-name": "vm-undeleted"}),
        ("sites", {"inspect-standby": "standby-read", "switch-over": "switchover", "promote": "promotion"}),
        pytest.param(
            "sites",
            {"compare": "site-compare", "withdraw": "site-withdraw", "rebuild-site": "site-add"},
            marks=pytest.mark.release("scenarios"),
        ),
    ],
)
def test_commands_succeed_in_a_healthy_cloud(run, profile, effects):
    """Any command may be refused, so the seeds would also pass if all of them were."""
    # With seed 0, the hold comes late, and may rightly lose its race against a prune.
    pauses_s = {"promote": 30.0}  # The first round after the switchover may need retries on the unreliable link.
    steps = tuple(
        Step(kind, pauses_s.get(kind, 12.0), int(kind in ("hold-backup", "change-image"))) for kind in effects
    )
    outcome = run(Plan(profile, 1, steps))
    assert not outcome.rule, report(outcome)
    assert set(effects.values()) <= outcome.states.keys(), report(outcome)


@pytest.mark.parametrize("choice", [0, 1], ids=["bad sector", "flipped bit"])
def test_a_snapshot_and_a_clone_report_a_bad_block_and_are_repaired_with_their_disk(run, choice):
    outcome = run(Plan("disks", 2, (Step("copy-bad-block", 12.0, choice),)))
    assert not outcome.rule, report(outcome)
    assert "copies-whole" in outcome.states, report(outcome)


def test_a_seed_replays_exactly_in_another_process_that_records_its_coverage(run):
    with workers(covers=True) as other:
        for whole in (plan_of_seed(profile, 1) for profile in ("backups", "hosts", "sites")):
            plan = replace(whole, steps=whole.steps[:5])
            assert (covered := other(plan)).reached["vmc/storage/builtin/engine/volume.py"]
            assert replace(run(plan), cpu_s=0) == replace(covered, cpu_s=0, reached={})


@pytest.mark.parametrize("name", sorted({*KNOWN_FAILURES, *(path.stem for path in CASES.glob("*/*.json"))}))
def test_a_case_fails_while_it_is_known_and_passes_once_it_is_fixed(run, name):
    if name in KNOWN_FAILURES:
        plan = read_plan(CASES / "known" / f"{name}.json")
        outcomes = (run(replace(plan, seed=plan.seed + shift)) for shift in range(SCHEDULES))
        assert any(outcome.known == name for outcome in outcomes), "if it is fixed, remove its entry and move its case"
    else:
        outcome = run(read_plan(CASES / "fixed" / f"{name}.json"))
        assert not outcome.rule, report(outcome)
