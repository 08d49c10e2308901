"""A cloud with scripted hosts, IAM and the administrator ann, whose servers are processes."""

from pathlib import Path
from typing import Any

import httpx
from iam_server import IamServer
from scripted_cloud import ScriptedCloud

from support.wait import DEADLINE_S

PASSWORD = "correct horse"


class TeamSite(ScriptedCloud):
    """``iam`` is the identity server's URL, and ``admin`` an API token of ann."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.http = httpx.Client(timeout=DEADLINE_S, trust_env=False)

    def start_iam(self, *, cheap_hashes: bool = False) -> None:
        self.plasma("iam", "init", "ann", "--new-password-file", "-", stdin=PASSWORD)
        server = IamServer(self.store, self.directory, cheap_hashes=cheap_hashes)
        self.processes.append(server.process)
        server.start()
        self.iam = server.url
        login = self.log_in("ann").json()["access_token"]
        self.admin = self.ok("POST", f"{self.iam}/v1/api-tokens", {"lifetime_s": 0}, login)["token"]

    def __exit__(self, *error: object) -> None:
        self.http.close()
        super().__exit__(*error)

    def call(self, method: str, url: str, body: object = None, token: str = "") -> httpx.Response:
        return self.http.request(method, url, json=body, headers={"Authorization": f"Bearer {token}"} if token else {})

    def ok(self, method: str, url: str, body: object = None, token: str = "") -> Any:
        """Return the answer to a call that must succeed, by default as ann."""
        answer = self.call(method, url, body, token or self.admin)
        assert answer.is_success, answer.text
        return answer.json() if answer.content else None

    def log_in(self, name: str, password: str = PASSWORD, **more: str) -> httpx.Response:
        grant = {"grant_type": "password", "username": name, "password": password}
        return self.call("POST", f"{self.iam}/v1/token", grant | more)

    def add_account(self, name: str, role: str, project: str) -> str:
        """Create a service account with a role, and return an API token for it."""
        self.ok("POST", f"{self.iam}/v1/users/{name}", {"machine": True})
        self.ok("PUT", f"{self.iam}/v1/bindings/{project}/{name}", {"role": role})
        return str(self.ok("POST", f"{self.iam}/v1/api-tokens", {"user": name, "lifetime_s": 0})["token"])
