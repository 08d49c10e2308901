"""A real cloud with a browser in front: two VM hosts, and one machine with all other roles."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from console_browser import ADMIN, PASSWORD, WAIT_MS, ConsoleBrowser
from playwright.sync_api import expect

from plasmacloud.cluster.roles import CONSOLE_PORT, IDENTITY_PORT, METRICS_PORT, OBJECTS_PORT
from plasmacloud.sandbox.cloud.plan import roles
from served_cluster import http
from support.browser import chromium, find_chromium
from support.cloud import Cloud

_CONTROL = "control"


class BrowserCloud(Cloud, ConsoleBrowser):
    """Machines on loopback addresses, whose roles the test chooses."""

    def __init__(self, directory: Path, only_roles: dict[str, Any] | None = None) -> None:
        services = roles(
            "store",
            "identity",
            pool={"replicas": 1},
            objects={"copies": 1},
            metrics={"copies": 1},
            console={"iam": True, "backup-to": directory / "backups", "backup-unencrypted": True},
        )
        machines = {_CONTROL: services, "h1": roles("host"), "h2": roles("host")}
        super().__init__(directory, {_CONTROL: only_roles} if only_roles else machines, tls=False)
        self.address = self.machines[_CONTROL].address
        self.url = f"http://{self.address}:{CONSOLE_PORT}"
        self.script_errors = []

    def plasma(self, *argv: str, stdin: str | None = None) -> str:
        """Run a command against the store, or for IAM commands as `ADMIN`, and return its output."""
        logged_in = argv[0] in ("login", "iam", "token", "audit")
        env = {"XDG_CONFIG_HOME": self.directory / ("admin" if logged_in else "no-login")}
        return self.on(_CONTROL).ok(*argv, input=stdin, env=env)

    def add_user(self, name: str, role: str, project: str) -> None:
        """Create a user with `PASSWORD` and one role."""
        self.plasma("iam", "user", "create", name, "--new-password-file", "-", stdin=PASSWORD)
        self.plasma("iam", "bind", name, role, project)

    def host_of(self, vm: str) -> str:
        return str(json.loads(self.plasma("vm", "show", vm, "-o", "json"))["host"])


@contextlib.contextmanager
def browser_cloud(directory: Path, only_roles: dict[str, Any] | None = None) -> Iterator[BrowserCloud]:
    """Start everything, or one machine with ``only_roles``. Skip the test on a machine that cannot run it."""
    if find_chromium() is None:
        pytest.skip("there is no Chromium here (Debian: chromium)")
    with BrowserCloud(directory, only_roles) as cloud:
        cloud.start()
        identity = f"http://{cloud.address}:{IDENTITY_PORT}"
        cloud.plasma("iam", "init", ADMIN, "--new-password-file", "-", stdin=PASSWORD)
        for url in (f"http://{cloud.address}:{port}/readyz" for port in (OBJECTS_PORT, METRICS_PORT) if not only_roles):
            cloud.wait_until(lambda url=url: http(url)[0] == 200, url)
        cloud.plasma("login", ADMIN, "--server", identity, "--password-file", "-", stdin=PASSWORD)
        expect.set_options(timeout=WAIT_MS)
        with chromium() as cloud.browser:
            yield cloud
