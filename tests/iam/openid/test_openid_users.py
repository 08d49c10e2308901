"""The mapping of a provider's claims to users. A matching name never takes over another account."""

from typing import Any

import msgspec
import pytest
from realm import NOW_S, Installation

from plasmacloud.iam import plans
from plasmacloud.iam.changes import check_administrators
from plasmacloud.iam.openid.users import plan_login, read_external_user
from plasmacloud.iam.plans import IamError, LoginRefused
from plasmacloud.identity import records
from plasmacloud.identity.records import EVERYWHERE, Provider, ProviderSecret, Role

CORP = Provider(name="corp", issuer="https://login.example", client_id="plasma", make_users=True)
CAROL = {"sub": "u1", "preferred_username": "Carol"}


@pytest.fixture
def here() -> Installation:
    here = Installation()
    here.write(plans.put_provider(here.directory, CORP, "secret"))
    return here


def log_in(here: Installation, claims: dict[str, Any], **changed: Any) -> str:
    provider = msgspec.structs.replace(CORP, **changed)
    name, plan = plan_login(here.directory, provider, read_external_user(claims, provider), NOW_S)
    here.write(plan)
    assert plan_login(here.directory, provider, read_external_user(claims, provider), NOW_S) == (name, {}), (
        "once is enough"
    )
    return name


def test_a_user_is_identified_by_subject_and_not_by_name(here: Installation) -> None:
    assert log_in(here, CAROL) == "carol"
    assert log_in(here, CAROL | {"preferred_username": "ann"}) == "carol"
    with pytest.raises(LoginRefused, match="carol is linked to a different account"):
        log_in(here, {"sub": "u2", "preferred_username": "carol"})


def test_a_provider_login_reaches_a_local_user_only_after_linking(here: Installation) -> None:
    with pytest.raises(LoginRefused, match="is not linked to corp"):
        log_in(here, {"sub": "u1", "preferred_username": "ann"})
    here.write(plans.link_user(here.directory, "ann", "corp"))
    with pytest.raises(LoginRefused, match="is not linked to corp"):
        log_in(here, {"sub": "u1", "preferred_username": "ann"}, issuer="https://elsewhere.example")
    assert log_in(here, {"sub": "u1", "preferred_username": "ann"}) == "ann"
    before = here.directory.users["ann"].epoch
    here.write(plans.link_user(here.directory, "ann", ""))
    assert here.directory.users["ann"].epoch != before, "what the provider has let in is logged out"


def test_a_service_account_does_not_log_in(here: Installation) -> None:
    here.write(plans.add_user(here.directory, "backup", hashed="", machine=True, now_s=NOW_S))
    with pytest.raises(LoginRefused):
        log_in(here, {"sub": "u1", "preferred_username": "backup"})
    with pytest.raises(IamError, match="service account"):
        plans.link_user(here.directory, "backup", "corp")


@pytest.mark.parametrize(
    ("claims", "changed", "why"),
    [
        ({"sub": "u1"}, {}, "did not send the user name claim preferred_username"),
        (CAROL | {"preferred_username": ["carol"]}, {}, "did not send the user name claim"),
        (CAROL | {"preferred_username": "carol test@example.org"}, {}, "unusable user name"),
        (CAROL | {"preferred_username": "a/../b"}, {}, "unusable user name"),
        (CAROL | {"email": "carol@example.org", "email_verified": False}, {"user_claim": "email"}, "not verified"),
        (CAROL | {"email": "carol@example.org", "email_verified": "false"}, {"user_claim": "email"}, "not verified"),
        (CAROL, {"make_users": False}, "there is no such user"),
    ],
)
def test_an_unacceptable_provider_login_is_refused_with_the_reason(
    here: Installation, claims: dict[str, Any], changed: dict[str, Any], why: str
) -> None:
    with pytest.raises(LoginRefused, match=why):
        log_in(here, claims, **changed)


def test_only_configured_groups_are_synchronized_from_the_provider(here: Installation) -> None:
    for group in ("ops", "admins"):
        here.write(plans.put_group(here.directory, group, ("ann",)))
    groups = {"/Cloud Team": "ops", "gone": "deleted"}
    for theirs, expected in ((["/Cloud Team", "admins", 7], ("ann", "carol")), ("/Cloud Team", ("ann", "carol"))):
        log_in(here, CAROL | {"groups": theirs}, groups=groups)
        assert here.directory.groups["ops"].members == expected
    for nothing in ([], None, {"ops": True}):
        log_in(here, CAROL | {"groups": nothing}, groups=groups)
        assert here.directory.groups["ops"].members == ("ann",)
    assert here.directory.groups["admins"].members == ("ann",)


def test_changing_the_issuer_drops_the_client_secret(here: Installation) -> None:
    secret = records.PROVIDER_SECRETS + "corp"
    assert secret not in plans.put_provider(here.directory, msgspec.structs.replace(CORP, scope="openid"), None)
    for changed in ({"issuer": "https://elsewhere.example"}, {"client_id": "other"}):
        moved = msgspec.structs.replace(CORP, **changed)
        assert plans.put_provider(here.directory, moved, None)[secret] is None
        assert plans.put_provider(here.directory, moved, "new")[secret] == ProviderSecret(secret="new")


def test_the_provider_of_the_last_administrator_cannot_be_removed(here: Installation) -> None:
    log_in(here, CAROL)
    here.give("carol", EVERYWHERE, Role.ADMIN)
    assert here.directory.administrators() == ["carol"]
    for plan in (plans.delete_provider(here.directory, "corp"), plans.link_user(here.directory, "carol", "")):
        with pytest.raises(IamError, match="would leave no global administrator"):
            check_administrators(here.found, plan)
    here.write(plans.set_password(here.directory, "carol", "hashed"))
    check_administrators(here.found, plans.delete_provider(here.directory, "corp"))
