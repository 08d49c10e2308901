"""Long work equals a plain copy in the end, wherever it was interrupted and whatever the guest did meanwhile."""

import itertools

import pytest
from resumable_works import WORKS
from resumption import Ending, Trial

pytestmark = [
    pytest.mark.parametrize("ending", Ending, ids=lambda it: it.value),
    pytest.mark.parametrize("kind", WORKS, ids=lambda it: it.__name__),
]


@pytest.fixture(autouse=True)
def _without_real_syncs(monkeypatch):
    """The crash harness decides what is durable."""
    for name in ("os.fsync", "os.fdatasync"):
        monkeypatch.setattr(name, lambda _: None)


@pytest.mark.hypothesis  # The soak runs it with fresh seeds.
def test_work_that_is_interrupted_at_any_step_ends_with_the_right_data(tmp_path, kind, ending, pytestconfig):
    seed = pytestconfig.getoption("hypothesis_seed") or 0
    for step in itertools.count():
        with Trial(kind, tmp_path / str(step), f"{seed} {ending.value} {step}") as trial:
            is_interrupted = trial.interrupt(step, ending)
            if is_interrupted and trial.interrupt(trial.chance.randrange(step + 1), trial.chance.choice(list(Ending))):
                trial.finish()
            trial.check()
        if not is_interrupted:
            break
    assert step >= 4


def test_an_attempt_does_not_repeat_the_work_of_the_previous_one(tmp_path, kind, ending):
    with Trial(kind, tmp_path / "whole", 0, is_idle=True) as whole:
        whole.finish()
    with Trial(kind, tmp_path / "resumed", 0, is_idle=True) as trial:
        assert trial.interrupt(whole.steps[0] * 3 // 4, ending)
        trial.finish()
        trial.check()
    assert trial.steps[1] < whole.steps[0]
