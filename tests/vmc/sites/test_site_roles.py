"""The model of the roles holds, and fails without each rule."""

import pytest
from msgspec.structs import replace

from plasmacloud.sim.vms.sites import Violation, explore
from plasmacloud.vmc.model import site_roles


def test_no_order_of_two_events_breaks_a_property():
    assert explore(2) > 1000


@pytest.mark.release("scenarios")
def test_no_order_of_three_events_breaks_a_property():
    assert explore(3) > 10_000


after_seeing = site_roles._after_seeing


@pytest.mark.parametrize(
    ("rule", "mutant", "problem"),
    [
        ("_after_seeing", lambda own, peer, _: after_seeing(own, peer, own.term), "switchover has lost|overwritten"),
        ("_after_seeing", lambda own, peer, _: replace(own, role=site_roles.Role.STANDBY), "overwritten"),
        ("after_restore", lambda own: replace(own, store_id="2"), "overwritten|returning"),
        ("after_report", lambda own, _peer, _drained, *here: site_roles.confirmed(own, *here), "returning|overwritten"),
    ],
)
def test_the_model_finds_a_broken_rule(monkeypatch, rule, mutant, problem):
    monkeypatch.setattr(site_roles, rule, mutant)
    with pytest.raises(Violation, match=problem):
        explore(2)
