"""Authorization by the project and global roles of users and groups."""

import pytest
from realm import Installation

from plasmacloud.identity import records
from plasmacloud.identity.decisions import NEEDED, decide, roles_of
from plasmacloud.identity.records import EVERYWHERE, Group, Role, User


@pytest.mark.parametrize(
    ("role", "may"),
    [
        (Role.VIEWER, {"vm.read"}),
        (
            Role.OPERATOR,
            {
                "vm.read",
                "vm.start",
                "vm.stop",
                "vm.restart",
                "vm.pause",
                "vm.resume",
                "vm.migrate",
                "vm.console",
                "vm.forward",
                "vm.snapshot",
            },
        ),
        (Role.ADMIN, {action for action in NEEDED if action.startswith("vm.")}),
    ],
)
def test_each_role_allows_exactly_its_vm_actions(installation: Installation, role: Role, may: set[str]) -> None:
    installation.give("ann", "shop", role)
    actions = {action for action in NEEDED if action.startswith("vm.")}
    assert {action for action in actions if decide(installation.directory, "ann", action, "shop").allowed} == may


def test_a_project_role_applies_only_in_its_project(installation: Installation) -> None:
    for project in ("bank", EVERYWHERE):
        decision = decide(installation.directory, "ann", "vm.read", project)
        assert (decision.allowed, "has no role for" in decision.why) == (False, True)


def test_a_global_role_applies_in_every_project(installation: Installation) -> None:
    installation.give("ann", EVERYWHERE, Role.ADMIN)
    decision = decide(installation.directory, "ann", "vm.delete", "shop")
    assert (decision.allowed, decision.why) == (True, "ann is admin of everything; vm.delete needs admin")


def test_members_inherit_the_roles_of_their_group(installation: Installation) -> None:
    installation.write({records.GROUPS + "ops": Group(name="ops", members=("ann",))})
    installation.give("group:ops", "bank", Role.VIEWER)
    decision = decide(installation.directory, "ann", "vm.start", "bank")
    assert (decision.allowed, decision.why) == (
        False,
        "ann is viewer of the project bank through group:ops; vm.start needs operator",
    )
    assert roles_of(installation.directory, "ann") == {"bank": Role.VIEWER, "shop": Role.OPERATOR}


def test_disabled_users_unknown_users_and_unknown_actions_are_denied(installation: Installation) -> None:
    installation.write({records.USERS + "bob": User(name="bob", epoch="b1", disabled=True)})
    installation.give("bob", "shop", Role.ADMIN)
    assert decide(installation.directory, "bob", "vm.read", "shop").why == "bob is disabled"
    assert decide(installation.directory, "eve", "vm.read", "shop").why == "user eve does not exist"
    assert decide(installation.directory, "ann", "vm.fly", "shop").why.startswith(
        "unknown action vm.fly; known actions: vm.read, vm.start"
    )


def test_an_unreadable_user_record_denies_access(installation: Installation) -> None:
    installation.found[records.USERS + "ann"] = b"{"
    assert not decide(installation.directory, "ann", "vm.read", "shop").allowed
