"""Plans, steering, reduction and known failures, without running a cloud."""

import itertools
from collections import Counter

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.sim.cloud.search.campaign import Campaign, reduce
from plasmacloud.sim.cloud.search.coverage import Coverage, functions, instrumented
from plasmacloud.sim.cloud.search.known_failures import KNOWN_FAILURES, KnownFailure, known_failure
from plasmacloud.sim.cloud.search.plan import PROFILES, Plan, Step, plan_of_seed, read_plan
from plasmacloud.sim.cloud.search.run import Outcome


@pytest.mark.parametrize("profile", PROFILES)
def test_seeds_draw_exactly_the_steps_of_their_profile(profile):
    drawn = {step.kind for seed in range(1000) for step in plan_of_seed(profile, seed).steps}
    assert drawn == set(PROFILES[profile].steps)


def test_a_case_file_keeps_its_plan_and_names_an_unknown_step(tmp_path):
    (path := tmp_path / "case.json").write_bytes(plan_of_seed("hosts", 7).encode())
    assert read_plan(path) == plan_of_seed("hosts", 7)
    path.write_bytes(Plan("disks", 1, (Step("migrate"),)).encode())
    with pytest.raises(ConfigError, match="unknown step 'migrate'"):
        read_plan(path)


def test_a_campaign_prefers_replayable_seeds_like_the_one_that_has_reached_a_rare_line():
    def share_of_reboots(campaign):
        plans = list(itertools.islice(campaign.steered_plans(1), 60))
        assert plans == [plan_of_seed("hosts", plan.seed) for plan in plans]
        kinds = Counter(step.kind for plan in plans for step in plan.steps)
        return kinds["reboot"] / kinds.total()

    campaign = Campaign(["hosts"])
    for _ in range(20):
        campaign.add(Outcome(Plan("hosts", 0, (Step("migrate"),)), reached={"a.py": [1]}))
    before = share_of_reboots(campaign)
    campaign.add(Outcome(Plan("hosts", 0, (Step("reboot"),)), reached={"a.py": [1, 2]}))
    assert share_of_reboots(campaign) > 3 * before


def test_coverage_names_the_functions_that_no_run_has_entered():
    coverage, file = Coverage(), "backup/retention.py"
    entered, *others = (function for function in functions("VM backups") if function.file == file)
    assert coverage.share("VM backups") == 0
    assert coverage.add({file: entered.lines[:1]}) == [(file, entered.lines[0])]
    assert coverage.add({file: entered.lines[:1]}) == []
    assert coverage.unreached("VM backups")[file] == [function.name for function in others]
    assert 0 < coverage.share("VM backups") < 0.01


def test_a_term_that_decides_a_condition_for_the_first_time_counts_as_new_coverage():
    scope = {}
    code, flags = instrumented(b"def choose(a, b, c):\n    return a or (b and c)\n", "a.py", scope)
    exec(code, scope)
    seen = set()
    for arguments, result in (((1, 0, 0), 1), ((0, 0, 3), 0), ((0, 2, 3), 3), ((0, 2, ""), "")):
        assert scope["choose"](*arguments) == result
        assert bytes(flags) not in seen
        seen.add(bytes(flags))


def test_reduction_keeps_the_steps_of_a_new_failure_and_does_not_drift_to_a_known_one():
    def run(plan):
        kinds = [step.kind for step in plan.steps]
        return Outcome(plan, rule="lost" * ("c" in kinds), known="old" * ("f" not in kinds), steps=kinds)

    assert reduce(run(Plan("disks", 1, tuple(map(Step, "abcdefgh")))), run).steps == ["c", "f"]


def test_a_failure_is_known_only_with_both_its_rule_and_its_cause(monkeypatch):
    monkeypatch.setitem(KNOWN_FAILURES, "defect", KnownFailure(("rule",), "cause"))
    assert known_failure("rule", ["cause", "other"]) == "defect"
    assert not known_failure("rule", ["other"])
    assert not known_failure("other", ["cause"])
