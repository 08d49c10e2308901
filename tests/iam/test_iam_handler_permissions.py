"""The permissions that IAM's handlers and the metrics endpoints check themselves, on records in memory."""

import asyncio
from unittest import mock

import httpx
import pytest
from realm import NOW_S, Installation

from plasmacloud.client import Client
from plasmacloud.common.http_api.access import make_access
from plasmacloud.flaredb.api import auth as flaredb
from plasmacloud.iam.api import project_routes, token_routes, user_routes
from plasmacloud.iam.api.app import make_app
from plasmacloud.iam.passwords import Passwords
from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.certificate_callers import NotAllowed, admit_monitor
from plasmacloud.identity.records import ApiToken, Group, Policy, Project, Role, User

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

ACCESS = make_access(listen="127.0.0.1:1")
NEW_PASSWORD = {"new": "green ladder sings twice"}


@pytest.fixture
def realm():
    """ann is an admin of shop and a viewer of blog, rival-user an admin of rival, and root a global admin."""
    realm = Installation()
    realm.write({records.PROJECTS + name: Project(name=name) for name in ("shop", "blog", "rival")})
    realm.write({records.USERS + name: User(name=name, epoch="e1") for name in ("root", "rival-user")})
    realm.write({records.GROUPS + "admins": Group(name="admins", members=("root",))})
    for subject, project in (("ann", "shop"), ("rival-user", "rival"), ("group:admins", "*")):
        realm.give(subject, project, Role.ADMIN)
    realm.give("ann", "blog", Role.VIEWER)
    return realm


@pytest.fixture
def passwords():
    return mock.Mock(Passwords, hash_new=mock.AsyncMock(return_value="a hash"))


@pytest.fixture
def send(realm, passwords, monkeypatch):
    """Return a function that sends a request to an identity server whose store is ``realm``."""

    async def change(_client, _by, _what, plan):
        realm.write(planned := plan(realm.directory))
        return planned

    for routes in (project_routes, token_routes, user_routes):
        monkeypatch.setattr(routes, "change", change)
        monkeypatch.setattr(routes, "read_now", mock.AsyncMock(side_effect=lambda _: realm.directory))
    client = mock.Mock(Client, get=mock.AsyncMock(return_value=mock.Mock(first=None)))
    monkeypatch.setattr("plasmacloud.iam.api.app.AuditedRequests", lambda app, _: app)
    transport = httpx.ASGITransport(make_app(client, realm.verifier, passwords, ACCESS, None))

    async def request(token, line, body=None):
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:1") as http:
            return await http.request(*line.split(), json=body, headers={"authorization": f"Bearer {token}"})

    return lambda *arguments: asyncio.run(request(*arguments))


def add_api_token(realm, user, expires_s=0.0):
    token = secret_tokens.make_token(secret_tokens.API)
    record = ApiToken(id=token.id, user=user, digest=token.digest, expires_s=expires_s)
    realm.write({records.API_TOKENS + token.id: record})
    return token


def test_a_user_of_two_projects_sees_both_in_the_lists_and_nothing_of_a_third(realm, send):
    add_api_token(realm, "rival-user")
    ann, root = add_api_token(realm, "ann"), realm.token(sub="root")
    for path, field, expected in (
        ("projects", "name", ["blog", "shop"]),
        ("bindings", "project", ["blog", "shop"]),
        ("api-tokens", "user", ["ann"]),
    ):
        assert sorted(each[field] for each in send(ann, f"GET /v1/{path}").json()) == expected
        assert "rival" in send(root, f"GET /v1/{path}").text


def test_a_request_about_another_user_needs_a_global_role(realm, send, passwords):
    for request in (
        ("GET /v1/decision?user=rival-user&action=vm.read&project=shop",),
        ("POST /v1/api-tokens", {"user": "rival-user"}),
        (f"DELETE /v1/api-tokens/{add_api_token(realm, 'rival-user').id}",),
        ("PUT /v1/users/rival-user/password", NEW_PASSWORD),
    ):
        assert send(realm.token(), *request).status_code == 403, request
        passwords.hash_new.assert_not_called()
        assert send(realm.token(sub="root"), *request).is_success, request


def test_a_password_reset_is_refused_if_the_role_is_revoked_during_hashing(realm, send, passwords):
    passwords.hash_new.side_effect = lambda *_: realm.write({records.GROUPS + "admins": None}) or "a hash"
    assert send(realm.token(sub="root"), "PUT /v1/users/ann/password", NEW_PASSWORD).status_code == 403
    passwords.hash_new.assert_called_once()


def test_a_short_lived_credential_creates_no_lasting_access(realm, send):
    policy = Policy(name="eve", text='permit(principal == User::"eve", action, resource);')
    realm.write({records.POLICIES + "eve": policy})
    expiring, old_login = add_api_token(realm, "root", NOW_S + 60), realm.token(sub="root", auth_time=1)
    assert send(expiring, "POST /v1/api-tokens", {}).json()["expires_s"] == NOW_S + 60
    for token, *request in (
        (old_login, "POST /v1/api-tokens", {}),
        (expiring, "PUT /v1/users/ann/password", NEW_PASSWORD),
        (expiring, "PUT /v1/bindings/blog/ann", {"role": "admin"}),
        (expiring, "PUT /v1/groups/admins", {"members": ["root", "ann"]}),
        (expiring, "POST /v1/users/eve", {"machine": True}),
    ):
        assert send(token, *request).status_code in (401, 403), request
        assert send(realm.token(sub="root"), *request).is_success, request


def test_an_admin_role_is_recorded_as_delegated_unless_a_global_admin_grants_it(realm, send):
    for user, is_delegated in (("ann", True), ("root", False)):
        assert send(realm.token(sub=user), "PUT /v1/bindings/shop/rival-user", {"role": "admin"}).is_success
        assert bool(realm.directory.bindings[records.BINDINGS + "shop/rival-user"].delegated_s) == is_delegated


def test_flaredb_applies_the_role_in_the_project_of_each_tenant(realm):
    http = mock.Mock(headers={"Authorization": f"Bearer {realm.token()}"}, get_extra_info=lambda _: None)
    for action, tenant in (("metrics.write", "shop"), ("metrics.read", "blog")):
        flaredb.admit(http, ACCESS, realm.verifier, action, tenant)
    for action, tenant in (("metrics.write", "blog"), ("metrics.read", "rival")):
        with pytest.raises(flaredb.ForbiddenCaller):
            flaredb.admit(http, ACCESS, realm.verifier, action, tenant)


def test_the_metrics_of_a_server_in_a_closed_cluster_need_a_global_role(realm):
    closed = mock.Mock(admits=lambda _: False)
    admit_monitor(closed, realm.verifier, f"Bearer {realm.token(sub='root')}", None)
    with pytest.raises(NotAllowed):
        admit_monitor(closed, realm.verifier, f"Bearer {realm.token()}", None)
