"""The OpenID client turns every failure of a provider into an error that names the cause."""

import asyncio
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from openid_provider import ANSWERS, CLIENT, SECRET, OpenIdProvider

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.iam.openid import provider_client
from plasmacloud.iam.openid.cached import COOLDOWN_S, FAILURE_S, MAX_AGE_S, Cached
from plasmacloud.iam.openid.metadata import ProviderFailed, check_issuer, read_metadata
from plasmacloud.iam.openid.provider_client import DEVICE_GRANT, MAX_ANSWER_BYTES, ProviderClient
from plasmacloud.iam.plans import IamError
from plasmacloud.identity.records import Provider
from support.wait import DEADLINE_S


@pytest.fixture
def corp() -> Iterator[OpenIdProvider]:
    with OpenIdProvider().serving() as provider:
        provider.said_yes = True
        yield provider


def always(status: int, body: bytes = b"", **headers: str) -> ANSWERS:
    return lambda _: (status, headers, body)


def log_in(corp: OpenIdProvider, secret: str = SECRET, ca: str = "") -> str:
    """Log in by the device flow and return the user name."""

    async def main() -> str:
        client = ProviderClient(Provider(name="corp", issuer=corp.url, client_id=CLIENT, ca=ca))
        codes = await client.authorize_device(secret)
        grant = {"grant_type": DEVICE_GRANT, "device_code": codes.device_code}
        return str((await client.get_claims(secret, grant, None))["preferred_username"])

    return asyncio.run(main())


NONSENSE = "invalid (OpenID|UserInfo)|cannot be read|a different subject"
PATHS = ["/.well-known/openid-configuration", "/device", "/token", "/keys", "/userinfo"]


@pytest.mark.parametrize("path", PATHS)
def test_malformed_responses_are_refused(corp: OpenIdProvider, path: str) -> None:
    corp.terse = True
    assert log_in(corp) == "Carol"
    for answer, why in (
        (always(200, b"<html>"), NONSENSE),
        (always(200, b"[]"), NONSENSE),
        (always(200, b"\xff\xfe"), NONSENSE),
        (always(200, b"{}"), NONSENSE),
        (always(200, b"x" * (MAX_ANSWER_BYTES + 1)), "more than"),
        (always(500, b"{}"), "status 500"),
        (always(404), "status 404"),
        (always(302, location=f"{corp.url}/elsewhere"), "a redirect to"),
    ):
        corp.bad = {path: answer}
        with pytest.raises(ProviderFailed, match=why):
            log_in(corp)
    assert "/elsewhere" not in corp.asked, "redirects are not followed"


@pytest.mark.parametrize("path", PATHS)
def test_a_hanging_provider_times_out(corp: OpenIdProvider, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    over = threading.Event()

    def hang(_: object) -> tuple[int, dict[str, str], bytes]:
        over.wait(DEADLINE_S)
        return 200, {}, b"{}"

    corp.bad, corp.terse = {path: hang}, True
    monkeypatch.setattr(provider_client, "REQUEST_S", 0.5)
    try:
        with pytest.raises(ProviderFailed, match=r"within 0\.5 s"):
            log_in(corp)
    finally:
        over.set()


def test_an_unreachable_provider_is_reported(corp: OpenIdProvider) -> None:
    gone = OpenIdProvider()
    with gone.serving():
        pass
    with pytest.raises(ProviderFailed, match="connection refused"):
        log_in(gone)


def test_user_info_about_another_subject_is_not_trusted(corp: OpenIdProvider) -> None:
    corp.terse = True
    corp.claims = {"sub": "u-2"}
    with pytest.raises(ProviderFailed, match="a different subject"):
        log_in(corp)


def test_a_wrong_client_secret_is_reported_without_being_quoted(corp: OpenIdProvider) -> None:
    with pytest.raises(ProviderFailed, match="rejected the client credentials") as failed:
        log_in(corp, "wrong secret")
    assert "--client-secret-file" in str(failed.value.hint)
    assert "wrong secret" not in f"{failed.value} {failed.value.hint}"


def test_login_works_with_client_secret_post(corp: OpenIdProvider) -> None:
    corp.metadata = {"token_endpoint_auth_methods_supported": ["client_secret_post"]}
    assert log_in(corp) == "Carol"


def test_a_provider_with_a_private_ca_is_trusted_only_with_its_ca_file(tmp_path: Path) -> None:
    init_authority(tmp_path)
    issue(tmp_path, "login", ["127.0.0.1"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "login.crt", tmp_path / "login.key")
    with OpenIdProvider().serving(tls) as corp:
        corp.said_yes = True
        assert log_in(corp, ca=(tmp_path / "ca.crt").read_text()) == "Carol"
        with pytest.raises(ProviderFailed, match="not trusted") as failed:
            log_in(corp)
    assert failed.value.hint == "--ca FILE of `plasma iam provider set`"
    with pytest.raises(ProviderFailed, match="not valid PEM"):
        log_in(corp, ca="-----BEGIN CERTIFICATE-----")


def test_provider_metadata_is_validated() -> None:
    issuer = "https://login.example"
    good = {"issuer": issuer, "authorization_endpoint": f"{issuer}/a", "token_endpoint": f"{issuer}/t"}
    good |= {"jwks_uri": f"{issuer}/k"}

    def described(**changed: str) -> bytes:
        return provider_client.msgspec.json.encode(good | changed)

    assert read_metadata(described(), issuer).token_endpoint == f"{issuer}/t"
    for changed, why in (
        ({"issuer": "https://login.example/"}, "reports a different issuer"),
        ({"token_endpoint": "http://login.example/t"}, "invalid or insecure endpoint"),
        ({"jwks_uri": "http://127.0.0.1/k"}, "invalid or insecure endpoint"),
        ({"jwks_uri": "file:///etc/keys"}, "invalid or insecure endpoint"),
        ({"authorization_endpoint": "javascript:alert(1)"}, "invalid or insecure endpoint"),
        ({"device_authorization_endpoint": "login.example"}, "invalid or insecure endpoint"),
    ):
        with pytest.raises(ProviderFailed, match=why):
            read_metadata(described(**changed), issuer)


def test_an_issuer_must_be_a_plain_https_or_loopback_url() -> None:
    for good in ("https://login.example/realms/x", "http://127.0.0.1:8080", "http://localhost:8080"):
        assert check_issuer(good) == good
    for bad in (
        "http://login.example",
        "login.example",
        "ftp://login.example",
        "https://login.example/?a=b",
        "https://",
    ):
        with pytest.raises(IamError):
            check_issuer(bad)


def test_provider_documents_are_cached() -> None:
    now_s, answers = 0.0, iter(["one", "two", ProviderFailed("away"), "four"])
    asked = 0

    async def load() -> str:
        nonlocal asked
        asked += 1
        await asyncio.sleep(0)
        answer = next(answers)
        if isinstance(answer, ProviderFailed):
            raise answer
        return answer

    async def main() -> None:
        nonlocal now_s
        kept = Cached(load, lambda: now_s)
        assert await asyncio.gather(*(kept.get() for _ in range(5))) == ["one"] * 5
        assert await asyncio.gather(*(kept.get(refresh=True) for _ in range(5))) == ["two"] * 5
        now_s += COOLDOWN_S - 1
        assert (await kept.get(refresh=True), asked) == ("two", 2), "whatever tokens say, it is not asked again"
        now_s += MAX_AGE_S
        for _ in range(3):
            with pytest.raises(ProviderFailed):
                await kept.get()
        assert asked == 3
        now_s += FAILURE_S
        assert await kept.get() == "four"

    asyncio.run(main())


def test_the_device_flow_accepts_the_field_name_that_google_uses(corp: OpenIdProvider) -> None:
    codes = b'{"device_code": "d", "user_code": "u", "expires_in": 60, "verification_url": "https://login.example/d"}'
    corp.bad["/device"] = always(200, codes)
    client = ProviderClient(Provider(name="corp", issuer=corp.url, client_id=CLIENT))
    assert asyncio.run(client.authorize_device(SECRET)).verification_uri == "https://login.example/d"
