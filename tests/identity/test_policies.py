"""How Cedar policies extend and restrict roles."""

import pytest
from realm import Installation

from plasmacloud.identity import records
from plasmacloud.identity.decisions import UNDER_POLICIES, Decision, decide
from plasmacloud.identity.policies import MAX_CHARS, find_mistake
from plasmacloud.identity.records import EVERYWHERE, Group, Policy, Role

KEEP = 'forbid(principal, action == Action::"vm.stop", resource) when { resource.name like "prod-*" };'
CLEAN = 'permit(principal in Group::"ci", action == Action::"vm.delete", resource in Project::"shop");'


def put(installation: Installation, name: str, text: str) -> None:
    assert find_mistake(name, text, UNDER_POLICIES) == ""
    installation.write({records.POLICIES + name: Policy(name=name, text=text)})


def test_a_forbid_policy_overrides_a_role(installation: Installation) -> None:
    put(installation, "keep", KEEP)
    result = decide(installation.directory, "ann", "vm.stop", "shop", "prod-1")
    assert result == Decision(allowed=False, why="a policy forbids it: keep")
    for action, name in (("vm.stop", "test-1"), ("vm.start", "prod-1")):
        assert decide(installation.directory, "ann", action, "shop", name).allowed


def test_a_permit_policy_grants_an_action_beyond_the_role(installation: Installation) -> None:
    put(installation, "clean", CLEAN)
    assert not decide(installation.directory, "ann", "vm.delete", "shop", "web1").allowed
    installation.write({records.GROUPS + "ci": Group(name="ci", members=("ann",))})
    result = decide(installation.directory, "ann", "vm.delete", "shop", "web1")
    assert result == Decision(allowed=True, why="a policy permits it: clean")
    assert not decide(installation.directory, "ann", "vm.delete", "bank", "web1").allowed
    put(installation, "never", 'forbid(principal, action == Action::"vm.delete", resource);')
    assert decide(installation.directory, "ann", "vm.delete", "shop", "web1").why == "a policy forbids it: never"


def test_a_policy_cannot_lock_an_administrator_out_of_iam(installation: Installation) -> None:
    installation.give("ann", EVERYWHERE, Role.ADMIN)
    put(installation, "nothing", "forbid(principal, action, resource);")
    assert not decide(installation.directory, "ann", "vm.read", "shop").allowed
    assert decide(installation.directory, "ann", "iam.change", EVERYWHERE).allowed


def test_an_unreadable_policy_denies_access(installation: Installation) -> None:
    installation.write({records.POLICIES + "later": Policy(name="later", text="forbid of a later version")})
    assert decide(installation.directory, "ann", "vm.read", "shop").why == "a policy forbids it: (unreadable policy)"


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
def test_policy_validation_reports_mistakes(text: str, mistake: str) -> None:
    result = find_mistake("mine", text, UNDER_POLICIES)
    assert result
    assert mistake in result


@pytest.mark.parametrize("actions", ["action", 'action == Action::"cluster.change"'])
def test_an_existing_policy_can_forbid_but_not_permit_cluster_admin(installation: Installation, actions: str) -> None:
    put(installation, "old", f"permit(principal, {actions}, resource);")
    assert decide(installation.directory, "ann", "cluster.change", EVERYWHERE).allowed
    assert not decide(installation.directory, "ann", "cluster.admin", EVERYWHERE).allowed
    installation.give("ann", EVERYWHERE, Role.ADMIN)
    assert decide(installation.directory, "ann", "cluster.admin", EVERYWHERE).allowed
    put(installation, "old", f"forbid(principal, {actions}, resource);")
    assert not decide(installation.directory, "ann", "cluster.admin", EVERYWHERE).allowed
