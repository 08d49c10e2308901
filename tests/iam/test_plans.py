"""The records that IAM changes write, and the changes that are refused."""

import msgspec
import pytest
from realm import NOW_S, Installation

from plasmacloud.base.errors import PlasmaError
from plasmacloud.iam import plans
from plasmacloud.iam.changes import check_administrators
from plasmacloud.iam.plans import IamError, Plan
from plasmacloud.iam.sessions import LOST_ANSWER_S, rotated
from plasmacloud.iam.signing import KEPT_FOR_S, KNOWN_BEFORE_S, SIGNS_FOR_S, rotate, signing_now
from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.directory import read_directory
from plasmacloud.identity.records import EVERYWHERE, BadName, Role, Session
from plasmacloud.lightningstor.rules.bucket_projects import choose_project
from plasmacloud.vmc.service.vms.checks import check_name as check_vm_name


@pytest.fixture
def here() -> Installation:
    """Ann administers everything."""
    here = Installation()
    here.give("ann", EVERYWHERE, Role.ADMIN)
    return here


def test_the_last_administrator_cannot_be_locked_out(here: Installation) -> None:
    here.write(plans.put_group(here.directory, "ops", ("ann",)))
    now = here.directory
    ways: dict[str, Plan] = {
        "deleted": plans.delete_user(now, "ann"),
        "disabled": plans.disable_user(now, "ann", disabled=True),
        "unbound": plans.unbind(now, EVERYWHERE, "ann"),
        "with less": plans.bind(now, EVERYWHERE, "ann", Role.VIEWER),
    }
    for way, plan in ways.items():
        with pytest.raises(IamError, match="would leave no global administrator"):
            check_administrators(here.found, plan)
        assert plan, way
    here.write(plans.add_user(now, "backup", hashed="", machine=True, now_s=NOW_S))
    here.give("backup", EVERYWHERE, Role.ADMIN)
    with pytest.raises(IamError, match="would leave no global administrator"):
        check_administrators(here.found, ways["unbound"])  # a machine cannot log in
    here.write(plans.add_user(here.directory, "bob", hashed="x", machine=False, now_s=NOW_S))
    here.give("bob", EVERYWHERE, Role.ADMIN)
    check_administrators(here.found, ways["unbound"])


def test_a_recreated_user_inherits_no_roles_groups_or_tokens(here: Installation) -> None:
    here.write(plans.add_user(here.directory, "bob", hashed="x", machine=False, now_s=NOW_S))
    before = here.directory.users["bob"]
    here.write(plans.put_group(here.directory, "ops", ("ann", "bob")))
    here.give("bob", "shop", Role.ADMIN)
    here.write(plans.delete_user(here.directory, "bob"))
    here.write(plans.add_user(here.directory, "bob", hashed="x", machine=False, now_s=NOW_S))
    assert here.directory.users["bob"].epoch != before.epoch
    assert not [*here.directory.bindings_of("bob", "shop")]
    assert here.directory.groups["ops"].members == ("ann",)


def test_invalid_duplicate_and_unknown_names_are_refused(here: Installation) -> None:
    for name in ("", "Ann", "a/b", "group:ops", "a" * 129, "*", "ann\n", "-a"):
        with pytest.raises(BadName):
            plans.add_user(here.directory, name, hashed="x", machine=False, now_s=NOW_S)
    with pytest.raises(IamError, match="already"):
        plans.add_user(here.directory, "ann", hashed="x", machine=False, now_s=NOW_S)
    for subject in ("bob", "group:ops"):
        with pytest.raises(IamError, match="does not exist"):
            plans.bind(here.directory, EVERYWHERE, subject, Role.VIEWER)


def test_key_rotation_publishes_the_new_key_early_and_retains_the_old_key() -> None:
    here = Installation()
    here.found = {}
    here.write(rotate(here.directory.keys, NOW_S))
    (first,) = here.directory.keys
    assert signing_now(here.directory.keys, NOW_S).kid == first
    assert signing_now(here.directory.keys, NOW_S - 1).kid == first, "another server's clock is behind"
    assert rotate(here.directory.keys, NOW_S + SIGNS_FOR_S - KNOWN_BEFORE_S - 1) == {}

    published_s = NOW_S + SIGNS_FOR_S - KNOWN_BEFORE_S
    here.write(rotate(here.directory.keys, published_s))
    (second,) = set(here.directory.keys) - {first}
    assert rotate(here.directory.keys, published_s) == {}, "one is enough"
    assert signing_now(here.directory.keys, NOW_S + SIGNS_FOR_S - 1).kid == first
    assert signing_now(here.directory.keys, NOW_S + SIGNS_FOR_S).kid == second

    assert rotate(here.directory.keys, NOW_S + SIGNS_FOR_S + KEPT_FOR_S - 1) == {}
    here.write(rotate(here.directory.keys, NOW_S + SIGNS_FOR_S + KEPT_FOR_S))
    assert set(here.directory.keys) == {second}
    assert records.SIGNING_KEYS + first not in here.found


def test_a_refresh_token_is_single_use_except_after_a_lost_response() -> None:
    first, second, third, fourth = (secret_tokens.make_token(secret_tokens.REFRESH, "0" * 24) for _ in range(4))
    session = Session(user="ann", epoch="e1", digest=first.digest)
    after = rotated(session, first, second, NOW_S)
    assert after is not None
    again = rotated(after, first, third, NOW_S + 1)
    assert again is not None, "the answer with the second may have been lost"
    assert rotated(again, second, fourth, NOW_S + 2) is None, "it was not: two have this login"
    assert rotated(after, first, third, NOW_S + LOST_ANSWER_S) is None


def test_only_valid_api_tokens_count_against_their_limit(here: Installation, monkeypatch) -> None:
    def add(name, now_s):
        token = records.ApiToken(id=name, user="ann", digest="", created_s=now_s, expires_s=now_s + 10)
        here.write(plans.add_api_token(here.directory, token))

    monkeypatch.setattr(plans, "MAX_API_TOKENS", 1)
    add("first", NOW_S)
    with pytest.raises(IamError, match="at most 1 valid"):
        add("second", NOW_S)
    add("second", NOW_S + 11)
    assert list(here.directory.api_tokens) == ["second"]


@pytest.mark.parametrize("other", ["blog", "default"])
@pytest.mark.parametrize("first_s", [0.0, NOW_S])
def test_a_role_from_another_team_does_not_redirect_a_users_buckets(here: Installation, other, first_s) -> None:
    here.write(plans.add_user(here.directory, "sam", hashed="", machine=True, now_s=NOW_S))
    for project, delegated_s in (("shop", first_s), (other, NOW_S + 1), ("shop", NOW_S + 2)):
        here.write(plans.put_project(here.directory, project, ""))
        here.write(plans.bind(here.directory, project, "sam", Role.ADMIN, delegated_s))
    for bucket, project in (("invoices", "shop"), ("shop-logs", "shop"), (f"{other}-logs", other)):
        assert choose_project(here.directory, "sam", bucket, [other, "shop"]) == project


def test_an_ordinary_binding_has_the_fields_of_earlier_releases(here: Installation) -> None:
    (binding,) = plans.bind(here.directory, EVERYWHERE, "ann", Role.ADMIN).values()
    assert msgspec.to_builtins(binding) == {"project": "*", "subject": "ann", "role": "admin"}


def test_a_new_project_needs_a_name_with_which_it_can_hold_vms_and_an_old_one_stays_editable() -> None:
    with pytest.raises(BadName, match="'team_a' is not a valid name for a project"):
        plans.put_project(read_directory({}), "team_a", "")
    earlier = read_directory({records.PROJECTS + "team_a": b'{"name": "team_a"}'})
    assert plans.put_project(earlier, "team_a", "new")[records.PROJECTS + "team_a"].description == "new"
    with pytest.raises(PlasmaError, match="the project 'team_a' cannot hold VMs"):
        check_vm_name("web@team_a")
