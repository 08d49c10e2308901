"""A real cloud with a browser in front: three hosts, IAM, one S3 server, one FlareDB store and the console."""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from headless_chromium import find_chromium
from playwright.sync_api import Browser, Page, expect, sync_playwright
from test_up import TIMEOUT_S, Up, free_port_base, running
from test_up_vms import ready, skip_unless_possible

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.cli.main import cli
from served_cluster import eventually, http

ADMIN = "ann"
PASSWORD = "seven quiet lanterns drift"
WAIT_MS = 90_000
_LOOPBACK_ONLY = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
_FLAGS = [*_LOOPBACK_ONLY, "--disable-gpu"]  # An emulated GPU costs more CPU time than drawing without one.
_PLASMA = (sys.executable, "-m", "plasmacloud")


class BrowserCloud:
    """``url`` is the console, which requires sign-in. ``script_errors`` collects uncaught errors and CSP violations."""

    def __init__(self, directory: Path, up: Up, facts: dict[str, Any], stack: contextlib.ExitStack) -> None:
        self.directory = directory
        self.up = up
        self.facts = facts
        self.script_errors: list[str] = []
        self.url = ""
        self.browser: Browser
        self._stack = stack

    def plasma(self, *argv: str, stdin: str | None = None) -> str:
        """Run a command against the store, or for IAM commands as `ADMIN`, and return its output."""
        logged_in = argv[0] in ("login", "iam", "token", "audit")
        env = {"XDG_CONFIG_HOME": str(self.directory / ("admin" if logged_in else "no-login"))}
        words = ["--endpoints", self.facts["endpoints"], "--timeout", "30s", *argv]
        with ThreadPoolExecutor(1) as thread:  # Playwright's event loop occupies this one.
            done = thread.submit(CliRunner().invoke, cli, words, input=stdin, env=env).result()
        assert done.exit_code == 0, (argv, done.output, done.exception)
        return done.stdout

    def serve(self, *command: str) -> str:
        """Start a server that runs until the cloud ends, and return its URL."""
        port, peer = free_ports(2)
        argv = [*_PLASMA, "--endpoints", self.facts["endpoints"], *command, "--listen", f"127.0.0.1:{port}"]
        if command[0] in ("s3", "flaredb"):
            argv += ["--listen-peer", f"127.0.0.1:{peer}", "--data-dir", str(self.directory / command[0])]
        process = ManagedProcess(command[0], argv, log_path=self.directory / f"{command[0]}.log")
        self._stack.callback(process.stop)
        process.start()
        return f"http://127.0.0.1:{port}"

    def add_user(self, name: str, role: str, project: str) -> None:
        """Create a user with `PASSWORD` and one role."""
        self.plasma("iam", "user", "add", name, "--new-password-file", "-", stdin=PASSWORD)
        self.plasma("iam", "bind", name, role, project)

    def host_of(self, vm: str) -> str:
        return str(json.loads(self.plasma("vm", "show", vm, "-o", "json"))["host"])

    def kill_host(self, name: str) -> None:
        """Cut a machine's power, once per machine. `plasma up` starts it again after a while."""
        (pid,) = (machine["pid"] for machine in self.facts["machines"] if machine["name"] == name)
        os.kill(pid, signal.SIGKILL)
        self.up.wait_told(f"{name} lost power")

    @contextlib.contextmanager
    def page(self, user: str = "", path: str = "/", **options: Any) -> Iterator[Page]:
        """Yield a page in a new browser profile. With ``user``, it is signed in and shows ``path``."""
        with self.browser.new_context(**{"viewport": {"width": 1440, "height": 900}, **options}) as context:
            context.set_default_timeout(WAIT_MS)
            context.on("weberror", lambda error: self.script_errors.append(str(error.error)))
            context.on("console", lambda said: self._note(said.text))
            context.on("request", lambda request: self._note_request(request.url))
            page = context.new_page()
            if user:
                page.goto(self.url + path)
                page.locator("#sign-in [name=name]").fill(user)
                page.locator("#sign-in [name=password]").fill(PASSWORD)
                page.keyboard.press("Enter")
                page.wait_for_url(self.url + path)
            yield page

    def _note(self, text: str) -> None:
        if "Content Security Policy" in text:
            self.script_errors.append(text)

    def _note_request(self, url: str) -> None:
        if not url.startswith(("http://127.0.0.1:", "data:", "blob:")):
            self.script_errors.append(f"request to {url}")


@contextlib.contextmanager
def browser_cloud(directory: Path) -> Iterator[BrowserCloud]:
    """Start everything, or skip the test on a machine that cannot run it."""
    if (chromium := find_chromium()) is None:
        pytest.skip("there is no Chromium here (Debian: chromium)")
    skip_unless_possible()
    argv = [*_PLASMA, "up", "--vms", "--iam", "-o", "json", "--ready-timeout", "3m"]
    argv += ["--data-dir", str(directory / "data"), "--port-base", str(free_port_base())]
    with contextlib.ExitStack() as stack:
        up = stack.enter_context(running(argv, directory))
        eventually("the hosts are ready", lambda: "Ctrl-C stops" in up.told or up.child.poll() is not None, 300)
        cloud = BrowserCloud(directory, up, ready(up, directory), stack)
        stack.callback(up.child.wait, TIMEOUT_S)
        stack.callback(up.child.send_signal, signal.SIGINT)
        cloud.plasma("iam", "init", ADMIN, "--new-password-file", "-", stdin=PASSWORD)
        flags = ["--iam", "--iam-server", cloud.facts["iam"], "--backup-to", str(directory / "backups")]
        cloud.url = cloud.serve("console", "serve", *flags)
        others = [cloud.serve(service, "serve", "--name", "n1", "--copies", "1") for service in ("s3", "flaredb")]
        cloud.plasma("login", ADMIN, "--server", cloud.facts["iam"], "--password-file", "-", stdin=PASSWORD)
        playwright = stack.enter_context(sync_playwright())
        cloud.browser = stack.enter_context(playwright.chromium.launch(executable_path=chromium, args=_FLAGS))
        expect.set_options(timeout=WAIT_MS)
        for url in (cloud.url, *others):
            eventually(f"{url} is ready", lambda url=url: http(f"{url}/readyz")[0] == 200, 180)
        yield cloud
