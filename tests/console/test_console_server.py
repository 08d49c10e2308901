"""`plasma console serve` as people use it: a page that stays open while a host dies, signing in, the wall."""

import contextlib
import http.client
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from headless_chromium import Chromium, Navigated, chromium, find_chromium
from scripted_cloud import ScriptedCloud

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.logging import kept_events
from support.cli import invoke
from support.wait import DEADLINE_S, wait_until

HEADLINE = "document.querySelector('#verdict h1')?.textContent"

needs_chromium = pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium here (Debian: chromium)")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def cloud(tmp_path: Path) -> Iterator[ScriptedCloud]:
    with kept_events(), ScriptedCloud(tmp_path) as running:
        yield running


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Chromium]:
    with chromium(tmp_path / "profile") as started:
        started.look(width=1440, height=900)
        yield started


def wait(browser: Chromium, expression: str) -> Any:
    """Wait until an expression is true, on this page or on the one that a click is loading. Return its value.

    A page counts only once it has loaded, because its elements exist before its scripts have run.
    """

    def evaluate() -> Any:
        with contextlib.suppress(Navigated):
            return browser.evaluate(f"document.readyState === 'complete' && ({expression})")

    return wait_until(evaluate, expression, explain=lambda: browser.evaluate("document.body?.innerText"))


def run(browser: Chromium, line: str) -> str:
    """Type a command into the bar; what it answers."""
    browser.evaluate("document.getElementById('answer').textContent = ''")
    browser.evaluate(f"document.getElementById('command').value = {json.dumps(line)}")
    browser.evaluate("document.getElementById('bar').requestSubmit()")
    return str(wait(browser, "(document.getElementById('answer').textContent || '…').replace('…', '')"))


@needs_chromium
def test_a_page_that_stays_open_shows_a_failover_and_carries_out_commands(
    cloud: ScriptedCloud, browser: Chromium
) -> None:
    for name in ("a", "b", "c"):
        cloud.plasma("vm", "launch", "ticker", name)
    url = cloud.serve("console", "serve")
    browser.open(url)
    browser.evaluate("window.opened = true")
    assert browser.evaluate(HEADLINE) == "! No host may die", "the store of this test has one member"

    host = json.loads(cloud.plasma("vm", "show", "a", "-o", "json"))["host"]
    cloud.plane.do(lambda plane: plane.power_off(host))
    wait(browser, f"document.querySelector('#incidents a')?.textContent === '{host} died'")
    wait(browser, "document.querySelector('#incidents td:last-child').textContent.endsWith(' s')")
    assert browser.evaluate("window.opened"), "it was never loaded again"
    browser.evaluate("document.querySelector('#incidents a').click()")
    wait(browser, f"({HEADLINE} || '').startsWith('✓ {host} died, 1 of 1 back in ')")

    assert run(browser, "vm stop b") == "b is stopped: powered off."
    assert json.loads(cloud.plasma("vm", "show", "b", "-o", "json"))["state"] == "stopped"
    assert run(browser, "vm stop nobody").startswith("there is no VM 'nobody'")
    assert run(browser, "pool serve --data-dir x").endswith("is not available in the console. Run it in a terminal.")
    browser.events.clear()
    browser.open(url + "/vms/b")
    paths = {address.removeprefix(url).partition("?")[0] for address in browser.requests()}
    assert {path for path in paths if not path.startswith("/assets/")} <= {"/vms/b", "/live", "about:blank"}
    assert browser.complaints() == []


@needs_chromium
def test_the_command_bar_is_disabled_until_its_script_has_loaded(cloud: ScriptedCloud, browser: Chromium) -> None:
    url = cloud.serve("console", "serve")
    disabled = "[...document.getElementById('bar').elements].map((control) => control.disabled)"
    browser.call("Network.setBlockedURLs", urls=["*/forms*.js*"])
    browser.open(url)
    assert browser.evaluate(disabled) == [True, True]
    browser.call("Network.setBlockedURLs", urls=[])
    browser.open(url)
    assert browser.evaluate(disabled) == [False, False]


@needs_chromium
def test_a_page_reports_missing_updates_and_reconnects(cloud: ScriptedCloud, browser: Chromium) -> None:
    browser.open(cloud.serve("console", "serve"))
    wait(browser, "document.getElementById('silence').hidden")
    server = cloud.processes[-1]
    server.signal(signal.SIGSTOP)
    wait(browser, "document.body.classList.contains('silent')")
    assert browser.evaluate("document.getElementById('silence').innerText").startswith("? No updates for ")
    server.signal(signal.SIGCONT)
    wait(browser, "!document.body.classList.contains('silent')")

    browser.evaluate("Object.defineProperty(document, 'hidden', { get: () => window.away }); window.away = true")
    wait(browser, "source.readyState === EventSource.CLOSED")
    cloud.plasma("vm", "launch", "ticker", "new")
    browser.evaluate("window.away = false; document.dispatchEvent(new Event('visibilitychange'))")
    wait(browser, "document.getElementById('hosts').textContent.includes('new')")
    browser.evaluate("document.querySelector('#hosts .mem a').click()")
    wait(browser, "location.pathname === '/vms/new' && !!document.getElementById('verdict')")
    cloud.plasma("vm", "delete", "new", "--force")
    wait(browser, "document.querySelector('h1')?.textContent === 'The resource does not exist'")


@needs_chromium
def test_users_must_sign_in_and_are_limited_by_their_roles(cloud: ScriptedCloud, browser: Chromium) -> None:
    cloud.plasma("vm", "launch", "ticker", "a")
    cloud.plasma("iam", "init", "ann", "--new-password-file", "-", stdin="a long password\n")
    identities = cloud.serve("iam", "serve")
    url = cloud.serve("console", "serve", "--iam", "--iam-server", identities)
    slow_link = {"offline": False, "latency": 200, "downloadThroughput": -1, "uploadThroughput": -1}
    browser.call("Network.emulateNetworkConditions", **slow_link)  # Scripts then arrive well after their page.
    browser.open(url + "/vms/a")
    wait(browser, "!!document.getElementById('sign-in')")
    fill = "const f = document.getElementById('sign-in').elements; f.name.value = 'ann'; f.password.value = '{}';"
    browser.evaluate(fill.format("wrong") + "document.getElementById('sign-in').submit()")
    wait(browser, "document.getElementById('refused')?.textContent === 'wrong user name or password'")
    browser.evaluate("{" + fill.format("a long password") + "document.getElementById('sign-in').submit() }")
    wait(browser, "location.pathname === '/vms/a' && !!document.getElementById('command')")
    assert browser.evaluate("document.cookie") == "", "no script can read who this is"
    assert run(browser, "vm pause a") == "a is paused: paused by the user."

    cookies = {each["name"]: each for each in browser.call("Network.getCookies", urls=[url + "/session"])["cookies"]}
    assert {name: (each["httpOnly"], each["sameSite"]) for name, each in cookies.items()} == {
        "plasma-access": (True, "Lax"),
        "plasma-refresh": (True, "Strict"),
    }
    cookie = f"plasma-access={cookies['plasma-access']['value']}"
    assert status(url + "/v1/vms/a/resume", "-X", "POST", "-b", cookie) == 401, "it does not say which page asks"
    assert status(url + "/v1/vms/a/resume", "-X", "POST", "-b", cookie, "-H", "Origin: http://elsewhere") == 403
    assert status(url + "/v1/vms/a/resume", "-X", "POST", "-b", cookie, "-H", f"Origin: {url}") in (200, 202)
    assert status(url + "/live?page=/") == 401

    browser.open(url + "/identity")
    assert "admin of everything" in browser.evaluate("document.getElementById('users').innerText")
    as_ann = "-H", f"Authorization: Bearer {cookies['plasma-access']['value']}"
    curl(identities + "/v1/users/bot", *as_ann, "--json", '{"machine": true}')
    curl(identities + "/v1/bindings/default/bot", *as_ann, "-X", "PUT", "--json", '{"role": "viewer"}')
    token = json.loads(curl(identities + "/v1/api-tokens", *as_ann, "--json", '{"user": "bot"}'))["token"]
    wait(browser, "document.getElementById('tokens').innerText.includes('bot')")
    browser.screenshot(cloud.directory / "identity.png")
    as_bot = "-H", f"Authorization: Bearer {token}"
    assert [status(url + path, *as_bot) for path in ("/vms", "/identity", "/v1/vms/a/screen")] == [200, 403, 403]
    assert "ann" not in curl(url + "/live?page=/identity", *as_bot)

    browser.evaluate("document.querySelector('#sign-out button').click()")
    wait(browser, "location.pathname === '/login'")

    access = ["-H", f"Authorization: Bearer {cookies['plasma-access']['value']}"]
    wait_until(lambda: "vm.resume" in curl(identities + "/v1/audit/after?after=0", *access), "the action is audited")
    made = curl(identities + "/v1/api-tokens", *access, "--json", '{"description": "the wall"}')
    browser.open(f"{url}/wall#{json.loads(made)['token']}")
    wait(browser, "location.pathname === '/' && !!document.getElementById('verdict')")
    assert browser.evaluate("document.getElementById('command')") is None, "it only reads, though ann may do more"
    assert json.loads(made)["token"] not in (cloud.directory / cloud.processes[-1].log_path.name).read_text()


def curl(url: str, *options: str) -> str:
    """What it prints."""
    argv = ["curl", "--silent", "--show-error", "--max-time", "20", *options, url]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout


def status(url: str, *options: str) -> int:
    """Of the answer."""
    return int(curl(url, "--output", "/dev/null", "--write-out", "%{http_code}", *options))


def test_a_new_vm_has_a_page_even_if_the_console_has_not_heard_of_it_yet(cloud: ScriptedCloud) -> None:
    url = cloud.serve("console", "serve")
    server = cloud.processes[-1]
    for name in ("a", "b", "c"):
        assert status(f"{url}/vms/{name}") == 404
        with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=DEADLINE_S)) as browser:
            server.signal(signal.SIGSTOP)
            try:
                cloud.plasma("vm", "launch", "ticker", name)
                browser.request("GET", f"/vms/{name}")
            finally:
                server.signal(signal.SIGCONT)
            with browser.getresponse() as found:
                assert found.status == 200


def test_remote_access_is_refused_without_iam() -> None:
    refused = invoke("console", "serve", "--listen", "10.0.0.1:7360", "--insecure")
    assert refused.exit_code == ExitCode.CONFIG
    assert "would allow remote access without sign-in" in refused.output
