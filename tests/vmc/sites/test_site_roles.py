"""The model of the roles holds, and fails without each rule."""

import pytest
from msgspec.structs import replace

from plasmacloud.vmc.model import site_roles
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.sites import advice
from support.site_roles_model import Violation, explore


def test_no_order_of_two_events_breaks_a_property():
    assert explore(2) > 1000


@pytest.mark.release("scenarios")
def test_no_order_of_three_events_breaks_a_property():
    assert explore(3) > 10_000


def test_a_restored_site_lets_no_primary_start_because_it_may_have_forgotten_its_promotion():
    own = site_roles.SiteLink(role=site_roles.Role.PRIMARY, promotions=("start",), store_id="1")
    for store_id, hosts in ((1, ("new",)), (2, ())):
        peer = site_roles.reported(replace(own, role=site_roles.Role.STANDBY), store_id)
        assert site_roles.after_report(own, peer, "", 1, ("new",)).hosts == hosts


def link(role, **fields):
    return site_roles.confirmed(replace(SiteLink(role=role, promotions=("start",)), **fields), 1, ())


@pytest.mark.parametrize(
    ("peer_role", "drained", "expected"),
    [
        (Role.STANDBY, "current", Role.STANDBY),
        (Role.STANDBY, "cancelled", Role.DRAINING),
        (Role.STANDBY, "", Role.DRAINING),
        (Role.FENCED, "current", Role.DRAINING),
    ],
)
def test_a_switchover_hands_over_only_to_a_standby_that_has_its_last_round(peer_role, drained, expected):
    own = link(Role.DRAINING, term="current")
    assert site_roles.after_report(own, link(peer_role), drained, 1, ()).role is expected


@pytest.mark.parametrize(("successor", "expected"), [("current", Role.PROMOTING), ("earlier", Role.STANDBY)])
def test_a_standby_takes_over_only_in_the_term_that_the_switchover_names(successor, expected):
    peer = link(Role.STANDBY, promotions=("start", "switchover"), successor=successor)
    assert site_roles.after_report(link(Role.STANDBY, term="current"), peer, "", 1, ()).role is expected


after_seeing, confirms, advise = site_roles._after_seeing, site_roles._confirms, advice.advise


@pytest.mark.parametrize(
    ("rule", "mutant", "problem"),
    [
        ("_after_seeing", lambda own, peer, _: after_seeing(own, peer, own.term), "switchover has lost|overwritten"),
        ("_after_seeing", lambda own, peer, _: replace(own, role=Role.STANDBY, withdraws_to=()), "overwritten"),
        ("after_restore", lambda own: replace(own, store_id="2"), "overwritten|returning"),
        ("after_report", lambda own, _peer, _drained, *here: site_roles.confirmed(own, *here), "returning|overwritten"),
    ],
)
def test_the_model_finds_a_broken_rule(monkeypatch, rule, mutant, problem):
    monkeypatch.setattr(site_roles, rule, mutant)
    monkeypatch.setattr("support.site_roles_model.judge", lambda *_: None)
    with pytest.raises(Violation, match=problem):
        explore(2)


@pytest.mark.parametrize(
    ("wrong", "problem"),
    [({advice.Advice.COMPARE: advice.Advice.RELEASE}, "newer data"), ({advice.Advice.TWO_VMS: None}, "two writers")],
)
def test_the_model_finds_wrong_advice(monkeypatch, wrong, problem):
    monkeypatch.setattr(advice, "advise", lambda *links, **more: wrong.get(right := advise(*links, **more), right))
    with pytest.raises(Violation, match=problem):
        explore(2)


@pytest.mark.release("scenarios")
@pytest.mark.parametrize(
    ("rule", "mutant"),
    [
        ("may_create_standby", lambda _, source: source.role is Role.PRIMARY),
        ("_confirms", lambda own, peer: peer is None or confirms(own, peer)),
    ],
)
def test_the_model_finds_a_start_that_a_missing_record_permits(monkeypatch, rule, mutant):
    monkeypatch.setattr(site_roles, rule, mutant)
    monkeypatch.setattr("support.site_roles_model.judge", lambda *_: None)
    with pytest.raises(Violation, match="returning"):
        explore(3)
