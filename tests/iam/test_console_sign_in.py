"""Second factors, sign-in links and OpenID, from the command line and in a console behind a reverse proxy."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs, quote, urlsplit

import httpx
import pyotp
import pytest
from iam_server import User
from openid_provider import CLIENT, SECRET, OpenIdProvider
from team_site import PASSWORD, TeamSite

from plasmacloud.client import SyncClient
from plasmacloud.identity import records
from support.wait import DEADLINE_S, wait_until

pytestmark = pytest.mark.extended

PUBLIC = "https://cloud.example/plasma"


class Site(TeamSite):
    console: str


class Browser(httpx.Client):
    """A client at the public URL. Its transport does what a reverse proxy does."""

    def __init__(self, site: Site) -> None:
        class Proxy(httpx.HTTPTransport):
            def handle_request(self, request: httpx.Request) -> httpx.Response:
                assert request.url.host == "cloud.example"
                headers = {**request.headers, "x-forwarded-proto": "https", "x-forwarded-for": "1.1.1.1, 192.0.2.7"}
                inside = site.console + request.url.raw_path.decode()
                return super().handle_request(
                    httpx.Request(request.method, inside, headers=headers, content=request.read())
                )

        headers = {"Origin": "https://cloud.example", "Accept": "text/html"}
        super().__init__(base_url=PUBLIC, headers=headers, transport=Proxy(), timeout=DEADLINE_S, trust_env=False)

    def sign_in(self, name: str, **more: str) -> httpx.Response:
        return self.post("/session", data={"name": name, "password": PASSWORD, **more})


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    with site:
        site.start_iam(cheap_hashes=True)
        site.console = site.serve("console", "serve", "--iam", "--iam-server", site.iam, "--public-url", PUBLIC)
        yield site


@pytest.fixture
def browser(site: Site) -> Iterator[Browser]:
    with Browser(site) as browser:
        yield browser


def add_person(site: Site, name: str) -> None:
    site.ok("POST", f"{site.iam}/v1/users/{quote(name)}", {"password": PASSWORD})


def kind_of(answer: httpx.Response) -> str:
    return str(answer.json()["type"]).rpartition(":")[2]


def test_a_second_factor_works_on_the_command_line(site: Site, tmp_path: Path) -> None:
    add_person(site, "bob")
    bob = User(tmp_path, site.store)
    bob.log_in("bob", PASSWORD, site.iam)
    codes = pyotp.parse_uri(bob.does("iam", "totp", "enable", "--password-file", "-", input=PASSWORD).strip())
    assert isinstance(codes, pyotp.TOTP)
    assert site.log_in("bob").is_success, "an unconfirmed secret is not required"
    recovery = bob.does("iam", "totp", "confirm", codes.now()).split()

    login = ("login", "bob", "--server", site.iam, "--password-file", "-")
    assert "--code" in bob.plasma(*login, input=PASSWORD).stderr
    code = codes.at(int(time.time()) + 30)
    bob.does(*login, "--code", code, input=PASSWORD)
    assert "already been used" in bob.plasma(*login, "--code", code, input=PASSWORD).stderr
    assert kind_of(site.log_in("bob", "wrong password", code=recovery[0])) == "unauthenticated"
    with SyncClient(site.store.endpoints, timeout=DEADLINE_S) as client:
        hashed = json.loads(client.get(records.PASSWORDS + "bob").kvs[0].value)["hashed"]
    assert not hashed.startswith("$argon2"), "an identity server of 0.2.0 would accept the password alone"

    assert [kind_of(site.log_in("bob", code="guess")) for _ in range(5)] == ["wrong-code"] * 4 + ["too-many-codes"]
    assert [site.log_in("bob", code=recovery[0]).status_code for _ in range(2)] == [200, 401]
    assert bob.does("iam", "totp", "status") == "enabled; 9 recovery codes left\n"
    assert bob.plasma("iam", "totp", "reset", "bob").exit_code != 0

    site.ok("PUT", f"{site.iam}/v1/users/bob/password", {"new": "battery staple"})
    assert kind_of(site.log_in("bob", "battery staple")) == "code-required"
    site.ok("DELETE", f"{site.iam}/v1/users/bob/second-factor")
    assert site.log_in("bob", "battery staple").is_success


def test_a_second_factor_works_in_the_console(site: Site, browser: Browser) -> None:
    name = "Eve+x_example.org#EXT#@tenant.example"
    add_person(site, name)
    assert browser.sign_in(name).status_code == 303
    wait_until(lambda: browser.get("/account").status_code == 200, "the console knows the user")
    page = browser.post("/account/totp", data={"password": PASSWORD}).text
    codes = pyotp.TOTP(re.findall(r'name="secret" value="(\w+)"', page)[0])
    page = browser.post("/account/totp/confirm", data={"code": codes.now()}).text
    recovery = re.findall(r'id="recovery-codes">([^<]+)', page)[0].split()
    browser.post("/session/end")
    asked = browser.sign_in(name)
    assert (asked.status_code, '<div id="second-factor">' in asked.text, bool(browser.cookies)) == (401, True, False)
    assert PASSWORD not in asked.text
    assert browser.sign_in(name, code=recovery[0]).status_code == 303
    assert browser.post("/account/totp/disable", data={"password": PASSWORD}).status_code == 401
    assert browser.post("/account/totp/disable", data={"password": PASSWORD, "code": recovery[1]}).status_code == 303

    weak = browser.post("/account/password", data={"password": PASSWORD, "new": "password1", "again": "password1"})
    assert (weak.status_code, "too easy to guess" in weak.text) == (400, True)


def test_everything_stays_below_the_sub_path(site: Site, browser: Browser) -> None:
    assert browser.get("/vms?page=2").headers["location"] == "/plasma/login?to=/vms%3Fpage%3D2"
    entered = browser.sign_in("ann", to="/vms")
    assert entered.headers["location"] == "/plasma/vms"
    cookies = {cookie.name: (cookie.path, cookie.secure) for cookie in browser.cookies.jar}
    assert cookies == {"plasma-access": ("/plasma", True), "plasma-refresh": ("/plasma/session", True)}
    page = browser.get("/vms").text
    links = re.findall(r' (?:href|src|action)="(/[^"]*)', page)
    assert len(links) > 10
    assert all(link.startswith("/plasma/") for link in links)
    assert 'data-base="/plasma"' in page
    assert browser.post("/session/renew").status_code == 204
    assert browser.post("/session/renew", headers={"Origin": "https://other.example"}).status_code == 403
    assert browser.delete("/v1/vms/none").status_code == 404
    wait_until(  # Refusals are collected for a second before they are written.
        lambda: '"address":"192.0.2.7"' in "".join(site.ok("GET", f"{site.iam}/v1/audit/after")["lines"]),
        "the refusal is audited with the browser's address",
    )


def test_every_error_page_offers_to_sign_out(site: Site, browser: Browser) -> None:
    add_person(site, "nora")
    browser.sign_in("nora")
    wait_until(lambda: browser.get("/account").status_code == 200, "the console knows the user")
    for path, status in (("/", 403), ("/no-such-page", 404), ("/session", 405)):
        answer = browser.get(path)
        assert (answer.status_code, 'action="/plasma/session/end"' in answer.text) == (status, True)


def test_a_sign_in_link_works_once(site: Site, browser: Browser) -> None:
    url, _, secret = site.plasma("iam", "sign-in-link", "ann", "--console", PUBLIC).strip().partition("#")
    assert url == f"{PUBLIC}/login"
    forged = secret[:-1] + ("0" if secret[-1] != "0" else "1")
    assert [browser.post("/session/link", content=each).status_code for each in (forged, secret, secret)] == [
        401,
        204,
        401,
    ]
    assert browser.get("/vms").status_code == 200


def test_console_sign_in_works_through_a_provider(site: Site, browser: Browser) -> None:
    with OpenIdProvider().serving() as provider, Browser(site) as other:
        provider.person["preferred_username"] = "Carol_example.org#EXT#@tenant.example"
        settings = {"issuer": provider.url, "client_id": CLIENT, "client_secret": SECRET, "make_users": True}
        site.ok("PUT", f"{site.iam}/v1/providers/corp", settings)
        wait_until(lambda: "Sign in with corp" in browser.get("/login").text, "the provider is offered")
        there = browser.get("/session/provider/corp?to=/account").headers["location"]
        assert parse_qs(urlsplit(there).query)["redirect_uri"] == [f"{PUBLIC}/session/callback"]
        back = site.http.get(there).headers["location"]
        other.get("/session/provider/corp")
        assert other.get(back).status_code == 401, "a redirect must not sign another browser in"
        assert browser.get(back).headers["location"] == "/plasma/account"
    wait_until(lambda: "carol_example.org#ext#@tenant.example" in browser.get("/account").text, "the user is signed in")


def test_a_token_that_expires_sets_no_password(site: Site) -> None:
    short = site.ok("POST", f"{site.iam}/v1/api-tokens", {"lifetime_s": 600})["token"]
    add_person(site, "victor")
    assert site.call("PUT", f"{site.iam}/v1/users/victor/password", {"new": "battery staple"}, short).status_code == 403
    site.ok("POST", f"{site.iam}/v1/users/victor/disable", None, short)
