"""Who may do what: roles of users and groups, in projects and everywhere."""

import pytest
from realm import Installation

from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.decisions import NEEDED, decide, roles_of
from plasmacloud.common.authorization.records import EVERYWHERE, Group, Role, User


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
def test_what_each_role_may_do_with_vms(here: Installation, role: Role, may: set[str]) -> None:
    here.give("ann", "shop", role)
    actions = {action for action in NEEDED if action.startswith("vm.")}
    assert {action for action in actions if decide(here.directory, "ann", action, "shop").allowed} == may


def test_a_role_counts_in_its_project_only(here: Installation) -> None:
    for project in ("bank", EVERYWHERE):
        said = decide(here.directory, "ann", "vm.read", project)
        assert (said.allowed, "has no role for" in said.why) == (False, True)


def test_a_role_everywhere_counts_in_each_project(here: Installation) -> None:
    here.give("ann", EVERYWHERE, Role.ADMIN)
    said = decide(here.directory, "ann", "vm.delete", "shop")
    assert (said.allowed, said.why) == (True, "ann is admin of everything; vm.delete needs admin")


def test_members_have_what_their_group_has(here: Installation) -> None:
    here.write({records.GROUPS + "ops": Group(name="ops", members=("ann",))})
    here.give("group:ops", "bank", Role.VIEWER)
    said = decide(here.directory, "ann", "vm.start", "bank")
    assert (said.allowed, said.why) == (
        False,
        "ann is viewer of the project bank through group:ops; vm.start needs operator",
    )
    assert roles_of(here.directory, "ann") == {"bank": Role.VIEWER, "shop": Role.OPERATOR}


def test_nobody_else(here: Installation) -> None:
    here.write({records.USERS + "bob": User(name="bob", epoch="b1", disabled=True)})
    here.give("bob", "shop", Role.ADMIN)
    assert decide(here.directory, "bob", "vm.read", "shop").why == "bob is disabled"
    assert decide(here.directory, "eve", "vm.read", "shop").why == "user eve does not exist"
    assert decide(here.directory, "ann", "vm.fly", "shop").why.startswith(
        "unknown action vm.fly; known actions: vm.read, vm.start"
    )


def test_a_record_that_cannot_be_read_lets_nobody_in(here: Installation) -> None:
    here.found[records.USERS + "ann"] = b"{"
    assert not decide(here.directory, "ann", "vm.read", "shop").allowed
