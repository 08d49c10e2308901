"""`plasma vm serve --iam` enforces roles, also while the identity server or the store is down."""

import http.client
import json
import urllib.error
import urllib.request
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest
from iam_server import IamServer, User

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient
from plasmacloud.vmc.model.records import VMS, VmSpec, encode_record
from support.cli import PLASMA
from support.store import ChainFire, Store
from support.wait import DEADLINE_S, wait_until

PASSWORD = "correct horse"
NOT_UTF_8 = urlsafe_b64encode(b'{"alg":"ES256","typ":"at+jwt","kid":"\xff"}').decode().rstrip("=") + ".e30.e30"


class VmApi:
    """The service, on a store without hosts: an order that is let through finds no VM."""

    def __init__(self, store: Store, directory: Path) -> None:
        (port,) = free_ports(1)
        self._url = f"http://127.0.0.1:{port}"
        argv = [*PLASMA, "vm", "serve", "--iam", "--listen", f"127.0.0.1:{port}"]
        argv += ["--endpoints", store.address, "--timeout", "3s"]
        self.process = ManagedProcess("vm-api", argv, log_path=directory / "vm-api.log")

    def start(self) -> None:
        self.process.start()
        wait_until(
            lambda: "serving" in self.process.log_path.read_text() or not self.process.running, "the server is ready"
        )

    def ask(self, token: str, method: str, path: str, body: object = None, more: dict | None = None) -> tuple[int, str]:
        """Status, and the body or the kind of problem."""
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        request = urllib.request.Request(self._url + path, data, headers | (more or {}), method=method)
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code, json.loads(refused.read())["type"].rpartition(":")[2]

    def listen(self, token: str) -> http.client.HTTPResponse:
        """The events, as they come."""
        request = urllib.request.Request(self._url + "/v1/events", headers={"Authorization": f"Bearer {token}"})
        answer = urllib.request.urlopen(request, timeout=DEADLINE_S)
        assert isinstance(answer, http.client.HTTPResponse)
        return answer


class Site:
    """A store, an identity server, a service; and ann, who administers."""

    def __init__(self, directory: Path) -> None:
        self.store = ChainFire(directory / "store")
        self.iam = IamServer(self.store, directory)
        self.vms = VmApi(self.store, directory)
        self.ann = User(directory / "ann", self.store)

    def start(self) -> None:
        self.store.start()
        self.ann.does("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
        self.iam.start()
        self.vms.start()
        self.ann.log_in("ann", PASSWORD, self.iam.url)

    def stop(self) -> None:
        for process in (self.vms.process, self.iam.process):
            process.stop()
        self.store.stop()

    def write(self, key: str, value: bytes) -> None:
        """To the store, as other services do."""
        with SyncClient(self.store.endpoints) as client:
            client.put(key, value)

    def token_for(self, name: str, role: str) -> str:
        """Return the token of a service account that has this role for all VMs."""
        self.ann.does("iam", "user", "create", name, "--machine")
        self.ann.does("iam", "bind", name, role, "default")
        token = self.ann.does("token", "create", "--user", name).strip()
        wait_until(lambda: self.vms.ask(token, "GET", "/v1/vms")[0] == 200, "the service accepts the token")
        return token


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    try:
        site.start()
        yield site
    finally:
        site.stop()


def test_each_role_is_allowed_exactly_its_own_requests(site: Site) -> None:
    calls = {
        "read": ("GET", "/v1/vms"),
        "start": ("POST", "/v1/vms/web1/start"),
        "migrate": ("POST", "/v1/vms/web1/migrate"),
        "make": ("PUT", "/v1/vms/web1", {"image": "ticker"}),
        "delete": ("DELETE", "/v1/vms/web1"),
        "cloud-init": ("GET", "/v1/vms/web1/cloud-init"),
        "drain": ("POST", "/v1/hosts/h1/drain"),
    }
    may = {"viewer": {"read"}, "operator": {"read", "start", "migrate"}, "admin": set(calls) - {"drain"}}
    for role, allowed in may.items():
        token = site.token_for(f"a-{role}", role)
        said = {what: site.vms.ask(token, *call)[0] for what, call in calls.items()}
        assert {what for what, status in said.items() if status != 403} == allowed, said
        assert 401 not in said.values()
    ann = site.ann.does("token", "show").strip()
    assert site.vms.ask(ann, *calls["drain"]) == (404, "not-found"), "she may, but there is no such host"


def test_a_policy_applies_to_individual_vms(site: Site) -> None:
    token = site.token_for("careful", "operator")
    text = 'forbid(principal, action == Action::"vm.stop", resource) when { resource.name like "prod-*" };'
    site.ann.does("iam", "policy", "set", "keep-prod", "-", input=text)
    wait_until(lambda: site.vms.ask(token, "POST", "/v1/vms/prod-1/stop")[0] == 403, "the policy applies")
    assert site.vms.ask(token, "POST", "/v1/vms/test-1/stop") == (404, "not-found")
    assert site.ann.plasma("iam", "can", "careful", "vm.stop", "default/prod-1").stdout == (
        "no: a policy forbids it: keep-prod\n"
    )
    assert "keep-prod" in site.ann.does("iam", "policy", "list")
    site.ann.does("iam", "policy", "delete", "keep-prod")
    wait_until(lambda: site.vms.ask(token, "POST", "/v1/vms/prod-1/stop")[0] == 404, "the policy no longer applies")


def test_a_forbidden_effect_is_refused_on_every_route(site: Site) -> None:
    token = site.token_for("thorough", "admin")
    spec = VmSpec(name="keep-1", uuid="0123456789abcdef", image="ticker")
    site.write(VMS + spec.name, encode_record(spec))
    actions = '[Action::"vm.stop", Action::"vm.export"]'
    text = f'forbid(principal, action in {actions}, resource) when {{ resource.name like "keep-*" }};'
    site.ann.does("iam", "policy", "set", "keep", "-", input=text)
    try:
        wait_until(lambda: site.vms.ask(token, "POST", "/v1/vms/keep-2/stop")[0] == 403, "the policy applies")
        for call in (
            ("PUT", "/v1/vms/keep-1", {"image": "ticker", "running": False}),
            ("DELETE", "/v1/vms/keep-1?force=true"),
            ("POST", "/v1/vms/keep-1/snapshots/any/rollback?force=true"),
            ("POST", "/v1/vms/keep-1/clone", {"name": "mine"}),
        ):
            assert site.vms.ask(token, *call) == (403, "forbidden"), call
        assert site.vms.ask(token, "PUT", "/v1/vms/keep-1", {"image": "ticker"}, {"If-None-Match": "*"})[0] == 409
        assert json.loads(site.vms.ask(token, "GET", "/v1/vms/keep-1")[1])["spec"]["running"]
    finally:
        site.ann.does("iam", "policy", "delete", "keep")
        with SyncClient(site.store.endpoints) as client:
            client.delete(VMS + spec.name)


def test_a_token_made_with_an_expiring_token_ends_with_it(site: Site) -> None:
    def make(token, **body):
        headers = {"Authorization": f"Bearer {token}"}
        request = urllib.request.Request(site.iam.url + "/v1/api-tokens", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
            return json.load(answer)

    site.token_for("brief", "viewer")
    parent = make(site.ann.does("token", "show").strip(), user="brief", lifetime_s=600)
    grandchild = make(make(parent["token"])["token"])
    assert grandchild["expires_s"] == parent["expires_s"]
    with pytest.raises(urllib.error.HTTPError, match="409") as refused:
        make(parent["token"], lifetime_s=601)
    refused.value.close()
    wait_until(lambda: site.vms.ask(grandchild["token"], "GET", "/v1/vms")[0] == 200, "the token is accepted")
    site.ann.does("token", "delete", parent["id"])
    wait_until(lambda: site.vms.ask(grandchild["token"], "GET", "/v1/vms")[0] == 401, "the derived token is revoked")


def test_without_a_token_only_health_checks_and_the_schema_are_readable(site: Site) -> None:
    for token in ("", "wrong", "a.b.c", NOT_UTF_8):
        for path in ("/v1/vms", "/v1/hosts", "/v1/pools", "/v1/events", "/metrics"):
            assert site.vms.ask(token, "GET", path) == (401, "unauthenticated")
    for path in ("/livez", "/readyz", "/schema/openapi.json"):
        assert site.vms.ask("", "GET", path)[0] == 200


def test_an_event_stream_ends_when_its_permission_is_revoked(site: Site) -> None:
    token = site.token_for("listener", "viewer")
    with site.vms.listen(token) as events:
        assert events.readline() == b"event: live\r\n"
        site.ann.does("iam", "unbind", "listener", "default")
        wait_until(lambda: site.vms.ask(token, "GET", "/v1/vms")[0] == 403, "the role is withdrawn")
        site.write("/plasmacloud/vmc/v1/drains/h1", b'{"reason": "nobody else is to hear of this"}')
        assert b"nobody" not in events.read()


def test_authorization_works_without_an_identity_server(site: Site) -> None:
    token = site.token_for("watcher", "viewer")
    login = site.ann.does("token", "show").strip()
    site.iam.process.kill()
    for known in (token, login):
        assert site.vms.ask(known, "GET", "/v1/vms") == (200, "[]")
    assert site.vms.ask(token, "DELETE", "/v1/vms/web1") == (403, "forbidden")
    own = site.ann.directory / "plasma" / "credentials.json"
    own.write_text(json.dumps(json.loads(own.read_text()) | {"expires_s": 0}))
    assert site.ann.does("token", "show").strip() == login, "nobody can renew it, and services take it"
    waits = site.ann.plasma("iam", "user", "disable", "watcher")
    assert (waits.exit_code, "running services are unaffected" in waits.stderr) == (ExitCode.UNAVAILABLE, True)

    site.iam.start()
    site.ann.does("iam", "user", "disable", "watcher")
    wait_until(lambda: site.vms.ask(token, "GET", "/v1/vms")[0] == 401, "the revocation applies")
    metrics = site.vms.ask(login, "GET", "/metrics")[1]
    assert "plasma_iam_stale_seconds" in metrics


def test_authorization_works_without_the_store(site: Site) -> None:
    token = site.token_for("auditor", "viewer")
    site.store.stop()
    try:
        assert site.vms.ask(token, "GET", "/v1/vms") == (503, "store-unavailable"), "who asks is known, the VMs are not"
        assert site.vms.ask(token, "DELETE", "/v1/vms/web1") == (403, "forbidden")
        assert site.vms.ask("wrong", "GET", "/v1/vms") == (401, "unauthenticated")
        waits = site.ann.plasma("iam", "user", "disable", "auditor")
        assert (waits.exit_code, "cannot be reached" in waits.stderr) == (ExitCode.NOT_EXECUTED, True)
    finally:
        site.store.start()
    wait_until(lambda: site.vms.ask(token, "GET", "/v1/vms")[0] == 200, "the service reconnects to the store")
    assert "admin of everything" in site.ann.does("whoami")


def test_a_static_token_cannot_be_combined_with_iam(site: Site) -> None:
    refused = site.ann.plasma("vm", "serve", "--iam", "--token-file", "/dev/null")
    assert (refused.exit_code, "cannot be used together" in refused.stderr) == (ExitCode.CONFIG, True)
