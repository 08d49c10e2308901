"""The checks of the disk scenarios fail on evidence of a false answer or an unmet expectation."""

from plasmacloud.lab.targets.vmc.linux.expectations import Answer, Expectation, check_answers, check_expectations
from plasmacloud.lab.targets.vmc.linux.observations import Inspection
from plasmacloud.verify.checks import Verdict


def test_may_die_is_false_for_the_machine_with_the_only_replica():
    alone, both = ([Inspection(1, "vm1", machine, 0, None) for machine in each] for each in (["h1"], ["h1", "h2"]))
    assert check_answers([Answer(1, ("h1", "h2"))], both).verdict is Verdict.PASS
    assert check_answers([Answer(1, ("h2", "h3"))], alone).verdict is Verdict.PASS
    assert check_answers([Answer(1, ("h1",))], alone).verdict is Verdict.FAIL
    assert check_answers([], both).verdict is Verdict.INCONCLUSIVE


def test_one_unmet_expectation_fails_its_check():
    seen = [Expectation(1, "dropped", False, "still in sync"), Expectation(2, "dropped", True, "gone")]
    dropped, other = check_expectations([*seen, Expectation(2, "server-survived", True, "runs")])
    assert (dropped.verdict, other.verdict) == (Verdict.FAIL, Verdict.PASS)
    assert list(dropped.findings) == ["trial 1: still in sync"]
