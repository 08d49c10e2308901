"""A user, group or project inherits no policy from a deleted one of the same name."""

import contextlib

import pytest
from realm import NOW_S, Installation

from plasmacloud.iam import plans
from plasmacloud.iam.policy_references import without_entity
from plasmacloud.identity import records
from plasmacloud.identity.decisions import decide


def create_all(realm):
    if "sam" not in realm.directory.users:
        realm.write(plans.add_user(realm.directory, "sam", hashed="x", machine=False, now_s=NOW_S))
    realm.write(plans.put_group(realm.directory, "ops", ("sam",)))
    realm.write(plans.put_project(realm.directory, "shop", ""))


@pytest.mark.parametrize(
    ("condition", "delete", "name"),
    [
        ('principal == User::"sam"', plans.delete_user, "sam"),
        ('principal == User // "\n :: "\\u{73}am"', plans.delete_user, "sam"),
        ('principal in Group::"ops"', plans.delete_group, "ops"),
        ('resource in Project::"shop"', plans.delete_project, "shop"),
        ('resource == Resource::"shop/db"', plans.delete_project, "shop"),
    ],
)
def test_a_policy_ends_for_a_deleted_object_and_stays_for_others(condition, delete, name):
    realm = Installation()
    create_all(realm)
    text = f'permit(principal, action, resource) when {{ {condition} || principal == User::"ann" }};'
    realm.write(plans.put_policy(realm.directory, "exports", text))
    assert decide(realm.directory, "sam", "vm.export", "shop", "db").allowed
    realm.write(delete(realm.directory, name))
    create_all(realm)
    assert not decide(realm.directory, "sam", "vm.export", "shop", "db").allowed
    assert decide(realm.directory, "ann", "vm.export", "shop", "db").allowed


def test_other_entities_strings_and_comments_are_unchanged():
    text = 'Group::"sam" User::"samuel" "sam" "User::\\"sam\\"" // User::"sam"'
    assert without_entity(text, "User", "sam") == text


def test_a_provider_no_longer_fills_a_deleted_group():
    realm = Installation()
    create_all(realm)
    provider = records.Provider(name="sso", issuer="https://sso.test", client_id="c", groups={"staff": "ops"})
    realm.write(plans.put_provider(realm.directory, provider, None))
    realm.write(plans.delete_group(realm.directory, "ops"))
    assert realm.directory.providers["sso"].groups == {}


def test_an_update_keeps_the_creation_time_of_a_project():
    realm = Installation()
    for now_s in (5.0, 9.0):
        realm.write(plans.put_project(realm.directory, "new", "", now_s))
    assert realm.directory.projects["new"].created_s == 5.0


@pytest.mark.parametrize(
    ("scope", "condition", "slip"),
    [
        ('principal == User::"smm", action, resource', "true", "no user smm"),
        ('principal is User in Group::"opps", action, resource', "true", "no group opps"),
        ('principal, action, resource == Resource::"db"', "true", "with its project"),
        ('principal, action, resource == Resource::"shp/db"', "true", "no project shp"),
        ("principal, action, resource", 'resource in [Project::"shop", Project::"shp"]', "no project shp"),
        ("principal, action, resource", 'principal == Group::"ops"', "needs a User"),
        ("principal, action, resource", 'resource == Project::"shop"', "needs a Resource"),
        ("principal, action, resource", "resource has nmae", "only attribute"),
        ("principal, action, resource", "false", "never holds"),
        ('principal in Group::"ops", action, resource == Resource::"default/later"', "resource has name", None),
        ('principal == User::"deleted:bob", action, resource in Project::"*"', 'principal in [User::"sam"]', None),
    ],
)
def test_a_prohibition_that_can_never_match_is_refused(scope, condition, slip):
    realm = Installation()
    create_all(realm)
    with pytest.raises(plans.BadPolicy, match=slip) if slip else contextlib.nullcontext():
        plans.put_policy(realm.directory, "keep", f"forbid({scope}) when {{ {condition} }};")
