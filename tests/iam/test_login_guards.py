"""Which credentials the identity server accepts, and what ends them. Its real routes run on a store in memory."""

import asyncio
import base64
import functools
import hashlib
import time
from unittest import mock

import httpx
import msgspec
import pyotp
import pytest
from msgspec.structs import replace
from openid_provider import CLIENT, SECRET, OpenIdProvider

from plasmacloud.chainfire.services.iam_tokens import IamTokens
from plasmacloud.client.errors import Unavailable
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.signing import Signer
from plasmacloud.control.silence import UnreviewedAccess, resume, silence
from plasmacloud.iam import access_review, plans
from plasmacloud.iam.api.app import make_app
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.openid.logins import AuthorizationCode, AuthorizationRequest, ProviderLogins
from plasmacloud.iam.passwords import Passwords
from plasmacloud.iam.plans import IamError, LoginRefused
from plasmacloud.iam.sessions import LOST_ANSWER_S, Sessions
from plasmacloud.iam.sign_in_links import LIFETIME_S, create_sign_in_link
from plasmacloud.iam.signing import new_key
from plasmacloud.identity import records
from plasmacloud.identity.certificate_callers import identify_certificate
from plasmacloud.identity.records import Role
from plasmacloud.identity.secret_tokens import LINK, REFRESH, make_token, parse_token
from plasmacloud.identity.verifier import RECENT_LOGIN_S, Suspended, Verifier, open_verifier_at_once
from plasmacloud.lightningstor.api.authentication import find_key
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.vmc.ec2 import authentication as ec2
from plasmacloud.vmc.ec2.errors import Ec2Error
from support.memory_store import MemoryClient, asynchronous

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

PASSWORD, NEW_PASSWORD = "correct horse", "green ladder sings twice"


class Iam:
    """An identity server with the administrator ann, the user bob and the service account robot."""

    def __init__(self):
        self.client, self.passwords, self.ahead_s = MemoryClient(), Passwords(memory_kib=8), 0
        self.sessions = Sessions(self.client, self.passwords, lambda: time.time() + self.ahead_s)
        self.verifier = Verifier(asyncio.run(self.client.mirror([records.PUBLIC]).__aenter__()))
        with mock.patch("plasmacloud.iam.api.app.AuditedRequests", lambda app, _: app):
            self.app = make_app(self.client, self.verifier, self.passwords, make_access(listen="127.0.0.1:1"), None)

    async def reset(self):
        self.ahead_s, self.client.rival = 0, None
        await self.client.delete("/", prefix=True)
        hashed = await self.passwords.hash(PASSWORD)
        await self.change(lambda _: {records.REALM: records.Realm(issuer="here"), **new_key(signs_from_s=0)})
        await self.change(plans.make_administrator, "ann", hashed, 0)
        for name in ("bob", "robot"):
            await self.change(plans.add_user, name, hashed=hashed, machine=name == "robot", now_s=0)
        self.ann, self.bob = [await self.sessions.log_in(name, PASSWORD) for name in ("ann", "bob")]

    async def change(self, plan, *arguments, **options):
        await change(self.client, "test", "change", lambda directory: plan(directory, *arguments, **options))

    async def send(self, token, line, body=None, **headers):
        headers["authorization"] = f"Bearer {getattr(token, 'access_token', token)}"
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://127.0.0.1:1") as http:
            return await http.request(*line.split(), json=body, headers=headers)

    async def accepts(self, token):
        return {200: True, 401: False}[(await self.send(token, "GET /v1/whoami")).status_code]

    async def link(self):
        return (await create_sign_in_link(self.client, "bob", "")).partition("#")[2]

    async def enrol(self, name):
        """Give a user a second factor, and return the recovery codes."""
        factor = await self.sessions.second_factors.begin(name)
        return await self.sessions.second_factors.confirm(name, pyotp.TOTP(factor.secret).now())


@pytest.fixture(scope="module")
def shared_iam():
    yield (iam := Iam())
    iam.passwords.close()


@pytest.fixture
def iam(shared_iam):
    asyncio.run(shared_iam.reset())
    return shared_iam


def with_other_secret(text, kind):
    return str(make_token(kind, parse_token(text, kind).id))


@asynchronous
async def test_the_id_of_a_session_is_not_enough_to_end_it(iam):
    tokens = iam.bob
    for _ in range(3):
        invented = with_other_secret(tokens.refresh_token, REFRESH)
        await iam.sessions.log_out(invented)
        with pytest.raises(LoginRefused):
            await iam.sessions.refresh(invented)
        assert await iam.accepts(tokens)
        tokens = await iam.sessions.refresh(tokens.refresh_token)


@pytest.mark.parametrize("of_release_0_4", [False, True])
@pytest.mark.parametrize("refreshes", [1, 4])
@asynchronous
async def test_the_reuse_of_any_earlier_refresh_token_ends_the_session(iam, refreshes, of_release_0_4):
    current = iam.bob.refresh_token
    if of_release_0_4:  # That release drops the family when it refreshes a session, and replaces the whole secret.
        token = parse_token(current := with_other_secret(current, REFRESH), REFRESH)
        session = {"user": "bob", "epoch": iam.verifier.directory.users["bob"].epoch, "digest": token.digest}
        await iam.client.put(records.SESSIONS + token.id, msgspec.json.encode(session))
    for _ in range(refreshes):
        current = (await iam.sessions.refresh(current)).refresh_token
    iam.ahead_s = LOST_ANSWER_S + 1
    for token, error in ((iam.bob.refresh_token, "already used"), (current, "has ended")):
        with pytest.raises(LoginRefused, match=error):
            await iam.sessions.refresh(token)
    assert not await iam.accepts(iam.bob)


@asynchronous
async def test_a_logout_with_an_earlier_token_ends_only_that_session_also_for_the_store(iam):
    store, other = IamTokens(iam.client.store.mvcc), await iam.sessions.log_in("bob", PASSWORD)
    tokens = await iam.sessions.refresh(iam.bob.refresh_token)
    assert store.owner(tokens.access_token, ["bob"], None) == "bob"
    await iam.send("", "POST /v1/logout", {"refresh_token": iam.bob.refresh_token})
    assert [await iam.accepts(each) for each in (tokens, other)] == [False, True]
    assert [store.owner(each.access_token, ["bob"], None) for each in (tokens, other)] == [None, "bob"]


@asynchronous
async def test_a_logout_stops_all_changes_even_if_the_revocation_cannot_be_stored(iam):
    iam.client.before_write(mock.AsyncMock(side_effect=Unavailable("injected")))
    with pytest.raises(Unavailable):
        await iam.sessions.log_out(iam.bob.refresh_token)
    assert (await iam.send(iam.bob, "POST /v1/api-tokens", {})).status_code == 401


@asynchronous
async def test_a_refresh_neither_prolongs_a_session_nor_counts_as_a_recent_login(iam):
    iam.ahead_s = -RECENT_LOGIN_S - 60
    tokens = await iam.sessions.log_in("bob", PASSWORD)
    iam.ahead_s = 0
    tokens = await iam.sessions.refresh(tokens.refresh_token)
    assert iam.verifier.identify(tokens.access_token).temporary
    assert all(each.lease for each in await iam.client.get(records.SESSIONS, prefix=True))


@asynchronous
async def test_only_one_of_two_concurrent_uses_of_a_refresh_token_or_a_link_succeeds(iam):
    for use, token in ((iam.sessions.refresh, iam.bob.refresh_token), (iam.sessions.log_in_by_link, await iam.link())):
        iam.client.before_write(functools.partial(use, token))
        with pytest.raises(LoginRefused):
            await use(token)
        assert iam.client.rival is None


@asynchronous
async def test_a_wrong_or_expired_link_is_refused(iam):
    link = await iam.link()
    for text, iam.ahead_s in ((with_other_secret(link, LINK), 0), (link, LIFETIME_S + 1)):
        with pytest.raises(LoginRefused):
            await iam.sessions.log_in_by_link(text)


@pytest.mark.parametrize(
    "requests",
    [
        [("bob", "POST /v1/logout-everywhere")],
        [("bob", "PUT /v1/users/bob/password", {"old": PASSWORD, "new": NEW_PASSWORD})],
        [("ann", "PUT /v1/users/bob/password", {"new": NEW_PASSWORD})],
        [("ann", "POST /v1/users/bob/disable"), ("ann", "POST /v1/users/bob/enable")],
        [("ann", "DELETE /v1/users/bob"), ("ann", "POST /v1/users/bob", {"password": NEW_PASSWORD})],
    ],
)
@asynchronous
async def test_a_revocation_ends_access_tokens_refresh_tokens_and_links(iam, requests):
    link = await iam.link()
    for user, *request in requests:
        assert (await iam.send(getattr(iam, user), *request)).is_success
    assert not await iam.accepts(iam.bob)
    for use, token in ((iam.sessions.refresh, iam.bob.refresh_token), (iam.sessions.log_in_by_link, link)):
        with pytest.raises(LoginRefused):
            await use(token)


@asynchronous
async def test_replacing_the_keys_ends_all_access_tokens(iam):
    assert (await iam.send(iam.ann, "POST /v1/keys/replace")).is_success
    assert not await iam.accepts(iam.bob)


@asynchronous
async def test_each_kind_of_account_gets_only_its_own_kind_of_token_and_only_while_it_is_enabled(iam):
    async def outcomes(name):
        sessions = iam.sessions
        attempts = sessions.log_in(name, PASSWORD), sessions.begin(name, 60), sessions.make_bound_token(name, b"DER")
        return [not isinstance(each, LoginRefused) for each in await asyncio.gather(*attempts, return_exceptions=True)]

    await iam.change(plans.add_user, "no-password", hashed="", machine=False, now_s=0)
    expected = {"bob": [True, True, False], "robot": [False, False, True], "no-password": [False, True, False]}
    for name, accepted in expected.items():
        assert await outcomes(name) == accepted
        await iam.change(plans.disable_user, name, disabled=True)
        assert await outcomes(name) == [False] * 3


@asynchronous
async def test_a_certificate_bound_token_creates_no_api_token(iam, monkeypatch):
    token = await iam.sessions.make_bound_token("robot", b"DER")
    assert not await iam.accepts(token)
    monkeypatch.setattr("plasmacloud.common.http_api.guard.client_certificate", lambda _: b"DER")
    assert (await iam.send(token, "POST /v1/api-tokens", {})).status_code == 403


@asynchronous
async def test_the_descendants_of_an_expiring_token_neither_outlive_it_nor_survive_its_revocation(iam):
    family = [(await iam.send(iam.bob, "POST /v1/api-tokens", {"lifetime_s": 3600})).json()]
    for _ in range(2):
        assert (await iam.send(family[-1]["token"], "POST /v1/api-tokens", {"lifetime_s": 7200})).is_client_error
        family.append((await iam.send(family[-1]["token"], "POST /v1/api-tokens", {})).json())
    iam.client.before_write(lambda: iam.change(plans.revoke_api_token, family[0]["id"]))
    assert (await iam.send(family[-1]["token"], "POST /v1/api-tokens", {})).is_client_error
    assert not iam.verifier.directory.api_tokens


@asynchronous
async def test_a_session_alone_changes_neither_the_password_nor_the_second_factor(iam):
    code, *_ = await iam.enrol("ann")
    before = (await iam.client.get(records.PRIVATE, prefix=True)).kvs
    for request in (
        (iam.bob, "PUT /v1/users/bob/password", {"old": "wrong", "new": NEW_PASSWORD}),
        (iam.bob, "POST /v1/second-factor", {"password": "wrong"}),
        (iam.ann, "POST /v1/second-factor", {"password": PASSWORD}),
        (iam.ann, "POST /v1/second-factor/confirm", {"code": code}),
        (iam.ann, "POST /v1/second-factor/disable", {"password": PASSWORD}),
        (iam.ann, "POST /v1/second-factor/disable", {"password": "wrong", "code": code}),
        (iam.ann, "DELETE /v1/users/ann/second-factor"),
        ("", "POST /v1/token", {"grant_type": "password", "username": "ann", "password": PASSWORD}),
    ):
        assert (await iam.send(*request)).status_code in (401, 403, 409), request
    assert (await iam.client.get(records.PRIVATE, prefix=True)).kvs == before


@asynchronous
async def test_an_enrolment_needs_a_right_code_and_does_not_undo_a_concurrent_password_change(iam):
    await iam.sessions.second_factors.begin("bob")
    with pytest.raises(LoginRefused, match="wrong code"):
        await iam.sessions.second_factors.confirm("bob", "wrong")
    hashed = await iam.passwords.hash(NEW_PASSWORD)
    iam.client.before_write(lambda: iam.change(plans.set_password, "bob", hashed), after=2)
    with pytest.raises(IamError, match="changed meanwhile"):
        await iam.enrol("bob")
    assert await iam.sessions.log_in("bob", NEW_PASSWORD)


@asynchronous
async def test_two_administrators_cannot_remove_each_other_concurrently(iam):
    async def disable_bob():
        """Write only IAM's own records, because the audit log would reveal the conflict too."""
        (bob,) = plans.disable_user(iam.verifier.directory, "bob", disabled=True).values()
        await iam.client.put(records.USERS + "bob", msgspec.json.encode(bob))
        await iam.client.put(records.CHANGES, ignore_value=True)

    await iam.change(plans.bind, "*", "bob", Role.ADMIN)
    iam.client.before_write(disable_bob)
    assert (await iam.send(iam.bob, "DELETE /v1/users/ann")).is_client_error
    assert (await read_now(iam.client)).administrators() == ["ann"]


@pytest.mark.parametrize(("kind", "name"), [("user", "bob"), ("group", "staff"), ("project", "shop")])
@asynchronous
async def test_a_deleted_user_group_or_project_leaves_nothing_that_its_successor_could_inherit(iam, kind, name):
    provider = records.Provider(name="corp", issuer="https://corp.example", client_id="1", groups={"all": "staff"})
    await iam.change(plans.put_project, "shop", "")
    await iam.change(plans.put_group, "staff", ("bob",))
    await iam.change(plans.put_provider, provider, None)
    await iam.change(plans.add_api_token, records.ApiToken(id="1", user="bob", digest=""))
    for subject in ("bob", "group:staff"):
        await iam.change(plans.bind, "shop", subject, Role.ADMIN)
    await iam.enrol("bob")
    await iam.sessions.log_out(iam.bob.refresh_token)
    await iam.change(getattr(plans, f"delete_{kind}"), name)
    for prefix in (records.PUBLIC, records.PRIVATE):
        for each in await iam.client.get(prefix, prefix=True):
            assert name not in each.key.decode().replace(":", "/").split("/")
            assert f'"{name}"' not in each.value.decode()


@pytest.mark.parametrize("header", [{"origin": "https://other.example"}, {"host": "other.example"}])
@asynchronous
async def test_a_page_of_another_site_cannot_call_the_server(iam, header):
    assert (await iam.send(iam.ann, "GET /v1/whoami", **header)).status_code == 403


@asynchronous
async def test_a_provider_login_needs_its_own_nonce_and_the_providers_current_settings(iam):
    async def log_in(nonce="nonce", uri="http://127.0.0.1:1/"):
        request = AuthorizationRequest(redirect_uri=uri, state="state", nonce="nonce", code_challenge=challenge)
        page = httpx.get((await logins.authorize("corp", request)).url, trust_env=False)
        code = httpx.URL(page.headers["location"]).params["code"]
        return await logins.exchange_code(
            "corp", AuthorizationCode(code=code, redirect_uri=uri, nonce=nonce, code_verifier="v")
        )

    logins = ProviderLogins(iam.client, iam.sessions)
    challenge = base64.urlsafe_b64encode(hashlib.sha256(b"v").digest()).rstrip(b"=").decode()
    with OpenIdProvider().serving() as corp:
        provider = records.Provider(name="corp", issuer=corp.url, client_id=CLIENT, make_users=True)
        secret = {records.PROVIDER_SECRETS + "corp": records.ProviderSecret(secret=SECRET)}
        await iam.change(lambda _: {records.PROVIDERS + "corp": provider, **secret})
        assert await iam.accepts(await log_in())
        for nonce in ("another", ""):
            with pytest.raises(LoginRefused):
                await log_in(nonce)
        with pytest.raises(IamError, match="redirect_uri"):
            await log_in(uri="http://other.example/")
        await iam.change(lambda _: {records.PROVIDERS + "corp": replace(provider, make_users=False)})
        corp.person = {"sub": "u-2", "preferred_username": "dave"}
        with pytest.raises(LoginRefused):
            await log_in()


@asynchronous
async def test_a_lost_answer_excuses_only_the_refresh_token_before_the_current_one(iam):
    for _ in range(2):
        tokens = await iam.sessions.refresh(iam.bob.refresh_token)
    await iam.sessions.refresh(tokens.refresh_token)
    with pytest.raises(LoginRefused, match="already used"):
        await iam.sessions.refresh(iam.bob.refresh_token)


@asynchronous
async def test_only_one_of_two_concurrent_logins_with_the_same_code_succeeds(iam):
    code, *_ = await iam.enrol("bob")
    iam.client.before_write(lambda: iam.sessions.second_factors.check("bob", code))
    with pytest.raises(IamError):
        await iam.sessions.second_factors.check("bob", code)


@asynchronous
async def test_after_a_restore_no_credential_works_until_the_review_which_ends_all_logins(iam):
    tokens = {
        name: (await iam.send(iam.ann, "POST /v1/api-tokens", {"user": name})).json()["token"]
        for name in ("ann", "robot")
    }
    link, keys = await iam.link(), iam.verifier.directory.keys
    await silence(iam.client)
    for token in (iam.bob, *tokens.values()):
        refusal = await iam.send(token, "GET /v1/whoami")
        assert (refusal.status_code, "plasma iam review" in refusal.text) == (503, True)
        assert refusal.json()["type"].endswith(":access-suspended")
    for attempt in (
        iam.sessions.log_in("bob", PASSWORD),
        iam.sessions.check_password("bob", PASSWORD),
        iam.sessions.refresh(iam.bob.refresh_token),
        iam.sessions.begin("bob", 60),
        iam.sessions.make_bound_token("robot", b""),
    ):
        with pytest.raises(LoginRefused, match="suspended"):
            await attempt
    with pytest.raises(Suspended):
        identify_certificate(iam.verifier, b"")
    with pytest.raises(UnreviewedAccess):
        await resume(iam.client)

    await access_review.disable_user(iam.client, "robot")
    await access_review.accept(iam.client)
    await resume(iam.client)
    assert [await iam.accepts(it) for it in (tokens["ann"], tokens["robot"], iam.bob)] == [True, False, False]
    for attempt in (iam.sessions.refresh(iam.bob.refresh_token), iam.sessions.log_in_by_link(link)):
        with pytest.raises(LoginRefused):
            await attempt
    assert not keys.keys() & iam.verifier.directory.keys.keys()
    assert await iam.accepts(await iam.sessions.log_in("bob", PASSWORD))


@asynchronous
async def test_a_new_api_token_expires_unless_the_request_says_otherwise(iam):
    usual, lasting = [(await iam.send(iam.bob, "POST /v1/api-tokens", it)).json() for it in ({}, {"lifetime_s": 0})]
    assert (round((usual["expires_s"] - usual["created_s"]) / 86_400), lasting["expires_s"]) == (90, 0)


@asynchronous
async def test_after_a_restore_only_the_keys_of_root_sign_s3_and_ec2_requests(iam):
    key, root = (AccessKey(id=it, secret="s", user="bob", iam_since_s=0, services=("s3", "ec2")) for it in "kr")
    request = mock.Mock(backend=mock.Mock(root=root, identities=iam.verifier))
    claim = ec2.Claim("k", "r", "20300101/r/ec2/aws4_request", "20300101T000000Z", "", "")
    claim = claim._replace(signature=Signer("s", claim.timestamp, claim.scope).request(""))
    uses = lambda: find_key(request, "k", "", msgspec.json.encode(key)), lambda: ec2.identify(claim, key, iam.verifier)
    await silence(iam.client)
    for use in uses:
        with pytest.raises((S3Error, Ec2Error), match="suspended"):
            use()
    assert find_key(request, "r", "", None) == root
    of_restore = AccessKey(id="b", secret="s", user="plasma-backup", for_backup=True)
    assert find_key(request, "b", "", msgspec.json.encode(of_restore)) == of_restore
    await access_review.accept(iam.client)
    assert all(use() for use in uses)


@asynchronous
async def test_a_starting_server_knows_of_the_suspension_before_its_first_request():
    await silence(client := MemoryClient())
    async with open_verifier_at_once(client, wait_s=60) as verifier:
        with pytest.raises(Suspended):
            verifier.check_reviewed()
