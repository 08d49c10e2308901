"""A time budget selects the most important scenarios first, and then adds trials."""

import pytest
from lab_handmade import plan

from plasmacloud.lab.budget import COSTS, fit, too_slow
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.registry.scenarios import SCENARIOS

PLANS = [plan(name, "shop", 20) for name in ("follower-kill", "leader-kill", "power-loss", "restart-storm")]


def trials(plans: list[ScenarioPlan]) -> dict[str, int]:
    return {each.scenario: each.trials for each in plans}


def test_every_scenario_has_a_cost() -> None:
    assert COSTS.keys() == SCENARIOS.keys()


def test_a_small_budget_keeps_the_most_important_scenarios() -> None:
    kept, remarks = fit(PLANS, 15, {"shop": 0.5})
    assert trials(kept) == {"leader-kill": 1, "power-loss": 1}
    assert remarks == ["skipped to fit the 15 s budget: shop/follower-kill, shop/restart-storm"]
    assert "as many trials as fit into 15 s" in kept[0].shortened


@pytest.mark.parametrize("budget_s", [90, 120, 600, 6000])
def test_a_larger_budget_adds_trials_evenly_up_to_the_planned_number(budget_s: float) -> None:
    kept, remarks = fit(PLANS, budget_s, {})
    found = trials(kept)
    assert list(found) == [each.scenario for each in PLANS]
    assert remarks == []
    repeated = [found[name] for name in ("follower-kill", "leader-kill", "power-loss")]
    assert max(repeated) - min(repeated) <= 1
    assert max(repeated) <= 20
    assert (min(repeated) == 20) == (budget_s >= 600)


def test_a_service_that_starts_slowly_gets_fewer_trials() -> None:
    fast, slow = (trials(fit(PLANS[:3], 200, {"shop": ready_s})[0])["leader-kill"] for ready_s in (0.5, 15.0))
    assert slow < fast / 2


def test_a_restart_storm_is_ruled_out_for_nodes_that_start_too_slowly() -> None:
    assert too_slow("restart-storm", 1.0) is None
    assert too_slow("restart-storm", 12.0) == "the scenario kills nodes within 4 s, but they take 12 s to become ready"
    assert too_slow("leader-kill", 12.0) is None


def test_a_tiny_budget_selects_no_scenario() -> None:
    assert fit(PLANS, 1, {})[0] == []
