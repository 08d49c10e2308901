"""What policies add to roles, and what they cannot."""

import pytest
from realm import Installation

from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.decisions import UNDER_POLICIES, Decision, decide
from plasmacloud.common.authorization.policies import MAX_CHARS, find_mistake
from plasmacloud.common.authorization.records import EVERYWHERE, Group, Policy, Role

KEEP = 'forbid(principal, action == Action::"vm.stop", resource) when { resource.name like "prod-*" };'
CLEAN = 'permit(principal in Group::"ci", action == Action::"vm.delete", resource in Project::"shop");'


def put(here: Installation, name: str, text: str) -> None:
    assert find_mistake(name, text, UNDER_POLICIES) == ""
    here.write({records.POLICIES + name: Policy(name=name, text=text)})


def test_a_forbid_takes_away_what_a_role_gives(here: Installation) -> None:
    put(here, "keep", KEEP)
    said = decide(here.directory, "ann", "vm.stop", "shop", "prod-1")
    assert said == Decision(allowed=False, why="a policy forbids it: keep")
    for action, name in (("vm.stop", "test-1"), ("vm.start", "prod-1")):
        assert decide(here.directory, "ann", action, "shop", name).allowed


def test_a_permit_gives_what_no_role_does(here: Installation) -> None:
    put(here, "clean", CLEAN)
    assert not decide(here.directory, "ann", "vm.delete", "shop", "web1").allowed
    here.write({records.GROUPS + "ci": Group(name="ci", members=("ann",))})
    said = decide(here.directory, "ann", "vm.delete", "shop", "web1")
    assert said == Decision(allowed=True, why="a policy permits it: clean")
    assert not decide(here.directory, "ann", "vm.delete", "bank", "web1").allowed
    put(here, "never", 'forbid(principal, action == Action::"vm.delete", resource);')
    assert decide(here.directory, "ann", "vm.delete", "shop", "web1").why == "a policy forbids it: never"


def test_no_policy_keeps_an_administrator_from_taking_it_back(here: Installation) -> None:
    here.give("ann", EVERYWHERE, Role.ADMIN)
    put(here, "nothing", "forbid(principal, action, resource);")
    assert not decide(here.directory, "ann", "vm.read", "shop").allowed
    assert decide(here.directory, "ann", "iam.change", EVERYWHERE).allowed


def test_what_cannot_be_read_forbids(here: Installation) -> None:
    here.write({records.POLICIES + "later": Policy(name="later", text="forbid of a later version")})
    assert decide(here.directory, "ann", "vm.read", "shop").why == "a policy forbids it: (unreadable policy)"


@pytest.mark.parametrize(
    ("text", "mistake"),
    [
        ("", "unexpected end"),
        ("forbid everything", "unexpected"),
        (KEEP + KEEP, "exactly one permit or forbid statement"),
        ("permit(principal == ?principal, action, resource);", "exactly one permit or forbid statement"),
        ('forbid(principal, action == Action::"vm.stpo", resource);', "vm.stpo"),
        ('forbid(principal, action, resource) when { resource.nmae == "x" };', "nmae"),
        ('permit(principal, action == Action::"iam.change", resource);', "iam.change"),
        ('@id("another")\n' + KEEP, "id"),
        ("//" + " " * MAX_CHARS + "\n" + KEEP, "characters"),
    ],
)
def test_mistakes_are_found_before_they_count(text: str, mistake: str) -> None:
    said = find_mistake("mine", text, UNDER_POLICIES)
    assert said
    assert mistake in said
