"""`plasma console serve` as people use it: a page that stays open while a host dies, signing in, the wall."""

import contextlib
import http.client
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from form_steps import find
from scripted_cloud import ScriptedCloud

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.logging import kept_events
from support.browser import chromium, click, needs_chromium, new_page, observe, wait_in_page
from support.cli import invoke
from support.wait import DEADLINE_S, wait_until

HEADLINE = "document.querySelector('#verdict h1')?.textContent"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def cloud(tmp_path: Path) -> Iterator[ScriptedCloud]:
    with kept_events(), ScriptedCloud(tmp_path) as running:
        yield running


@pytest.fixture
def page():
    with chromium() as browser, new_page(browser) as opened:
        yield opened


def sign_in(page, password):
    page.fill("#sign-in [name=name]", "ann")
    page.fill("#sign-in [name=password]", password)
    page.press("#sign-in [name=password]", "Enter")


def run(page, words: str) -> str:
    """Find a form with the search, submit it with the keyboard, and return the notice."""
    find(page, words)
    page.locator("dialog[open] [type=submit]").press("Enter")
    return str(wait_in_page(page, "document.getElementById('answer').textContent"))


@needs_chromium
def test_a_page_that_stays_open_shows_a_failover_and_carries_out_commands(cloud: ScriptedCloud, page) -> None:
    for name in ("a", "b", "c"):
        cloud.plasma("vm", "create", "ticker", name)
    url = cloud.serve("console", "serve")
    page.goto(url)
    page.evaluate("window.opened = true")
    assert page.evaluate(HEADLINE) == "! n1 must not die", "the store of this test has one member"

    host = json.loads(cloud.plasma("vm", "show", "a", "-o", "json"))["host"]
    cloud.plane.do(lambda plane: plane.power_off(host))
    wait_in_page(page, f"document.querySelector('#incidents a')?.textContent === '{host} died'")
    wait_in_page(page, "document.querySelector('#incidents td:last-child').textContent.endsWith(' s')")
    assert page.evaluate("window.opened"), "it was never loaded again"
    page.locator("#incidents a").first.dispatch_event("click")
    wait_in_page(
        page, f"document.querySelector('#verdict .status')?.textContent.startsWith('✓ {host} died, 1 of 1 back in ')"
    )

    assert run(page, "vm stop b") == "b is stopped: shut down."
    assert json.loads(cloud.plasma("vm", "show", "b", "-o", "json"))["state"] == "stopped"

    page.goto(url + "/vms")
    click(page.locator("#select-all"))
    click(page.locator("[data-select][value=c]"))
    click(page.locator("[data-bulk='vm restart']"))
    click(page.locator("dialog [type=submit]"))
    assert "requested for 1 of 2 VMs" in wait_in_page(page, "document.querySelector('dialog .problem').textContent")
    assert "b is stopped" in page.inner_text(".targets .failed")
    assert page.locator("[data-select]:checked").get_attribute("value") == "b"
    page.goto(url + "/activity?q=restart+console+succeeded")
    page.locator("#history tbody th a").dispatch_event("click")
    wait_in_page(page, "/restart requested.*running on/.test(document.querySelector('#log')?.textContent)")

    page.goto("about:blank")
    urls, errors = observe(page)
    page.goto(url + "/vms/b")
    paths = {address.removeprefix(url).partition("?")[0] for address in urls}
    assert {path for path in paths if not path.startswith("/assets/")} <= {"/vms/b", "/live", "about:blank"}
    assert errors == []


@needs_chromium
def test_a_page_reports_missing_updates_and_reconnects(cloud: ScriptedCloud, page) -> None:
    page.goto(cloud.serve("console", "serve"))
    wait_in_page(page, "document.getElementById('silence').hidden")
    server = cloud.processes[-1]
    server.signal(signal.SIGSTOP)
    wait_in_page(page, "document.body.classList.contains('silent')")
    assert page.evaluate("document.getElementById('silence').innerText").startswith("? No updates for ")
    server.signal(signal.SIGCONT)
    wait_in_page(page, "!document.body.classList.contains('silent')")

    page.evaluate("Object.defineProperty(document, 'hidden', { get: () => window.away }); window.away = true")
    wait_in_page(page, "source.readyState === EventSource.CLOSED")
    cloud.plasma("vm", "create", "ticker", "new")
    page.evaluate("window.away = false; document.dispatchEvent(new Event('visibilitychange'))")
    wait_in_page(page, "document.getElementById('hosts').textContent.includes('new')")
    page.locator("#hosts .mem a").first.dispatch_event("click")
    wait_in_page(page, "location.pathname === '/vms/new' && !!document.getElementById('verdict')")
    cloud.plasma("vm", "delete", "new", "--force")
    wait_in_page(page, "document.querySelector('h1')?.textContent === 'The resource does not exist'")


@needs_chromium
def test_users_must_sign_in_and_are_limited_by_their_roles(cloud: ScriptedCloud, page) -> None:
    cloud.plasma("vm", "create", "ticker", "a")
    cloud.plasma("iam", "init", "ann", "--new-password-file", "-", stdin="a long password\n")
    identities = cloud.serve("iam", "serve")
    url = cloud.serve("console", "serve", "--iam", "--iam-server", identities)
    slow_link = {"offline": False, "latency": 200, "downloadThroughput": -1, "uploadThroughput": -1}
    devtools = page.context.new_cdp_session(page)
    devtools.send("Network.enable")
    devtools.send("Network.emulateNetworkConditions", slow_link)  # Scripts then arrive well after their page.
    page.goto(url + "/vms/a")
    wait_in_page(page, "!!document.getElementById('sign-in')")
    sign_in(page, "wrong")
    wait_in_page(page, "document.getElementById('refused')?.textContent === 'wrong user name or password'")
    sign_in(page, "a long password")
    wait_in_page(page, "location.pathname === '/vms/a' && !!document.getElementById('search')")
    assert page.evaluate("document.cookie") == "", "no script can read who this is"
    assert run(page, "vm pause a") == "a is paused: paused by the user."

    cookies = {each["name"]: each for each in page.context.cookies(url + "/session")}
    assert {name: (each["httpOnly"], each["sameSite"]) for name, each in cookies.items()} == {
        "plasma-access": (True, "Lax"),
        "plasma-refresh": (True, "Strict"),
    }
    cookie = f"plasma-access={cookies['plasma-access']['value']}"
    assert status(url + "/v1/vms/a/resume", "-X", "POST", "-b", cookie) == 401, "it does not say which page asks"
    assert status(url + "/v1/vms/a/resume", "-X", "POST", "-b", cookie, "-H", "Origin: http://elsewhere") == 403
    assert status(url + "/v1/vms/a/resume", "-X", "POST", "-b", cookie, "-H", f"Origin: {url}") in (200, 202)
    assert status(url + "/live?page=/") == 401

    page.goto(url + "/identity")
    assert "admin of everything" in page.evaluate("document.getElementById('users').innerText")
    as_ann = "-H", f"Authorization: Bearer {cookies['plasma-access']['value']}"
    curl(identities + "/v1/users/bot", *as_ann, "--json", '{"machine": true}')
    curl(identities + "/v1/bindings/default/bot", *as_ann, "-X", "PUT", "--json", '{"role": "viewer"}')
    token = json.loads(curl(identities + "/v1/api-tokens", *as_ann, "--json", '{"user": "bot"}'))["token"]
    wait_in_page(page, "document.getElementById('tokens').innerText.includes('bot')")
    as_bot = "-H", f"Authorization: Bearer {token}"
    assert [status(url + path, *as_bot) for path in ("/vms", "/identity", "/v1/vms/a/screen")] == [200, 403, 403]
    assert "ann" not in curl(url + "/live?page=/identity", *as_bot)

    wait_until(lambda: "vm.resume" in curl(identities + "/v1/audit/after?after=0", *as_ann), "the action is audited")
    made = curl(identities + "/v1/api-tokens", *as_ann, "--json", '{"description": "the wall"}')

    page.locator("#sign-out button").first.dispatch_event("click")
    wait_in_page(page, "location.pathname === '/login'")
    wait_until(lambda: status(identities + "/v1/users", *as_ann) == 401, "signing out revokes the access token")

    page.goto(f"{url}/wall#{json.loads(made)['token']}")
    wait_in_page(page, "location.pathname === '/' && !!document.getElementById('verdict')")
    assert page.evaluate("document.getElementById('search')") is None, "it only reads, though ann may do more"
    assert json.loads(made)["token"] not in (cloud.directory / cloud.processes[-1].log_path.name).read_text()


def curl(url: str, *options: str) -> str:
    """Run curl and return its output."""
    argv = ["curl", "--silent", "--show-error", "--max-time", "20", *options, url]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout


def status(url: str, *options: str) -> int:
    """Return the HTTP status of the response."""
    return int(curl(url, "--output", "/dev/null", "--write-out", "%{http_code}", *options))


def test_a_new_vm_has_a_page_even_if_the_console_has_not_heard_of_it_yet(cloud: ScriptedCloud) -> None:
    url = cloud.serve("console", "serve")
    server = cloud.processes[-1]
    for name in ("a", "b", "c"):
        assert status(f"{url}/vms/{name}") == 404
        with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=DEADLINE_S)) as browser:
            server.signal(signal.SIGSTOP)
            try:
                cloud.plasma("vm", "create", "ticker", name)
                browser.request("GET", f"/vms/{name}")
            finally:
                server.signal(signal.SIGCONT)
            with browser.getresponse() as found:
                assert found.status == 200


def test_remote_access_is_refused_without_iam() -> None:
    refused = invoke("console", "serve", "--listen", "10.0.0.1:7360", "--insecure")
    assert refused.exit_code == ExitCode.CONFIG
    assert "would allow remote access without sign-in" in refused.output
