"""`plasma election serve --iam` authorizes requests by role, and the election never waits for IAM."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from iam_server import IamServer, User
from server_rig import ElectionServer, Rig, call, new_name, running_rig

from plasmacloud.base.errors import ExitCode
from support.store import ChainFire
from support.wait import wait_until

PASSWORD = "correct horse"
FAILOVER_REQUEST = json.dumps({"operator": "somebody else", "reason": "drill"}).encode()


class Site:
    """A database for elections, and a store of identities with ann, who administers."""

    def __init__(self, rig: Rig, directory: Path) -> None:
        self.rig = rig
        self.store = ChainFire(directory / "store")
        self.iam = IamServer(self.store, directory)
        self.ann = User(directory / "ann", self.store)

    def start(self) -> None:
        self.store.start()
        self.ann.does("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
        self.iam.start()
        self.ann.log_in("ann", PASSWORD, self.iam.url)

    def stop(self) -> None:
        self.iam.process.stop()
        self.store.stop()

    def server(self, node: str, election: str) -> ElectionServer:
        server = self.rig.server(node, "--iam", "--endpoints", self.store.address, election=election)
        server.wait_ready()
        return server

    def token_for(self, server: ElectionServer, name: str, role: str) -> dict[str, str]:
        """Return the authorization header of a machine account that has this role globally."""
        self.ann.does("iam", "user", "create", name, "--machine")
        self.ann.does("iam", "bind", name, role, "*")
        header = {"authorization": f"Bearer {self.ann.does('token', 'create', '--user', name).strip()}"}
        nodes = f"{server.url}/v1/ha/nodes"
        wait_until(lambda: call("GET", nodes, headers=header).status == 200, "the server knows the token")
        return header


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_rig(tmp_path_factory.mktemp("elections")) as rig:
        site = Site(rig, tmp_path_factory.mktemp("site"))
        try:
            site.start()
            yield site
        finally:
            site.stop()


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    yield shared_site
    shared_site.rig.stop_servers()


@pytest.mark.extended
def test_each_role_allows_exactly_its_election_requests(site: Site) -> None:
    server = site.server("n1", new_name())
    wait_until(lambda: server.leads, "it leads")
    recovery = json.dumps({"strategy": "promote-leader", "reason": "drill"}).encode()
    calls = {
        "read": ("GET", "/v1/ha/quorum", None),
        "fail over": ("POST", "/v1/ha/failover", FAILOVER_REQUEST),
        "probe": ("PUT", "/v1/probe/a", b'{"value": "x"}'),
        "recover": ("POST", "/v1/ha/split-brain/recover", recovery),
    }
    may = {"viewer": {"read"}, "operator": {"read", "fail over", "probe"}, "admin": set(calls)}
    for role, allowed in may.items():
        header = site.token_for(server, f"an-{role}", role)
        said = {
            what: call(method, server.url + path, body, headers=header).status
            for what, (method, path, body) in calls.items()
        }
        assert {what for what, status in said.items() if status != 403} == allowed, said
        assert 401 not in said.values()


def test_an_anonymous_caller_learns_only_the_leader(site: Site) -> None:
    server = site.server("n1", new_name())
    wait_until(lambda: server.leads, "it leads")
    for path in ("/v1/ha/status", "/v1/health/leader", "/v1/health/write-ready", "/livez", "/readyz"):
        assert call("GET", server.url + path).status == 200
    for path in ("/v1/ha/quorum", "/v1/ha/nodes", "/v1/ha/split-brain", "/v1/probe/a", "/metrics"):
        assert call("GET", server.url + path).status == 401
    assert server.post("/v1/ha/failover", FAILOVER_REQUEST).status == 401


def test_the_cli_sends_the_stored_login(site: Site) -> None:
    election = new_name()
    nodes = [site.server(name, election) for name in ("n1", "n2")]
    wait_until(lambda: any(node.leads for node in nodes), "one leads")
    both = [word for node in nodes for word in ("--server", node.url)]
    ann = {"authorization": f"Bearer {site.ann.does('token', 'show').strip()}"}
    for node in nodes:
        asked = f"{node.url}/v1/ha/nodes"
        wait_until(lambda asked=asked: len(call("GET", asked, headers=ann).json()) == 2, "they know each other")
        wait_until(lambda node=node: node.status().get("leader_id"), "both have joined the election")
    stranger = User(site.ann.directory / "stranger", site.store)
    refused = stranger.plasma("ha", "quorum", "status", *both)
    assert (refused.exit_code, "authentication required" in refused.stderr) == (ExitCode.NOT_EXECUTED, True)
    assert "healthy" in site.ann.does("ha", "quorum", "status", *both)

    assert "->" in site.ann.does("ha", "failover", "trigger", "--reason", "drill", *both)
    rows = site.rig.sql(
        "SELECT DISTINCT operator, details->>'token_id' <> '' FROM ha_audit WHERE election = $1", election
    )
    assert rows == [("ann", True)]


def test_requests_are_authorized_while_the_store_is_down(site: Site) -> None:
    server = site.server("n1", new_name())
    wait_until(lambda: server.leads, "it leads")
    operator = site.token_for(server, "night-shift", "operator")
    viewer = site.token_for(server, "screen", "viewer")
    site.store.stop()
    try:
        assert server.post("/v1/ha/failover", FAILOVER_REQUEST, **operator).json()["type"].endswith(":no-contender")
        assert server.post("/v1/ha/failover", FAILOVER_REQUEST, **viewer).status == 403
        later = site.rig.server("n1", "--iam", "--endpoints", ",".join(site.store.endpoints), election=new_name())
        later.wait_ready()
        wait_until(lambda: later.leads, "one that starts now leads, too")
        assert later.post("/v1/ha/failover", FAILOVER_REQUEST, **operator).json()["type"].endswith(":identities-stale")
    finally:
        site.store.start()
    wait_until(lambda: later.post("/v1/ha/failover", FAILOVER_REQUEST, **operator).status == 409, "it finds the store")
