"""A user, a group and a project may have the same name, and deleting one of them affects only that one."""

import pytest
from realm import Installation

from plasmacloud.iam import plans
from plasmacloud.identity.decisions import decide
from plasmacloud.identity.records import EVERYWHERE, Role

CREATE = {
    "user": lambda directory: plans.add_user(directory, "ops", hashed="x", machine=False, now_s=1.0),
    "group": lambda directory: plans.put_group(directory, "ops", ("eve",)),
    "project": lambda directory: plans.put_project(directory, "ops", ""),
}
DELETE = {"user": plans.delete_user, "group": plans.delete_group, "project": plans.delete_project}
ACCESS = {"user": ("ops", "shop"), "group": ("eve", "shop"), "project": ("eve", "ops")}
"""The user and the project of the access that depends on each namesake."""


@pytest.mark.parametrize("deleted", DELETE)
def test_a_recreated_name_inherits_no_role_and_its_namesakes_keep_theirs(deleted):
    def allowed():
        return {
            kind for kind, (user, at) in ACCESS.items() if decide(here.directory, user, "vm.export", at, "db").allowed
        }

    here = Installation()
    here.give("ann", EVERYWHERE, Role.ADMIN)
    here.write(plans.add_user(here.directory, "eve", hashed="x", machine=False, now_s=1.0))
    here.write(plans.put_project(here.directory, "shop", ""))
    for create in CREATE.values():
        here.write(create(here.directory))
    for subject, project in (("ops", "shop"), ("group:ops", "shop"), ("eve", "ops")):
        here.give(subject, project, Role.ADMIN)
    assert allowed() == ACCESS.keys()
    here.write(DELETE[deleted](here.directory, "ops"))
    here.write(CREATE[deleted](here.directory))
    assert allowed() == ACCESS.keys() - {deleted}
